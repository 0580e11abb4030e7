{{- define "meridian.nodePod" -}}
{{- $name := include "meridian.name" . }}
{{- $everywhere := .Values.ipv6 | ternary "[::]" "0.0.0.0" }}
{{- /* Only the first three nodes, so that adding a node restarts no other. */}}
{{- $join := list }}
{{- range until (min .Values.nodes 3 | int) }}
  {{- $join = append $join (printf "%s-%d.%s.$(NAMESPACE).svc:7170" $name . $name) }}
{{- end -}}
{{- include "meridian.pod" (list . "") }}
  terminationGracePeriodSeconds: 60 # a node first hands over the partitions that it leads
  affinity:
    podAntiAffinity: # each node on a machine of its own
      {{- if eq .Values.spread.machines "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              app: {{ quote $name }}
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                app: {{ quote $name }}
      {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
      labelSelector:
        matchLabels:
          app: {{ quote $name }}
  containers:
    - name: meridian
      {{- include "meridian.container" (list . .Values.resources) | nindent 6 }}
      args:
        - start
        - --data=/data/node
        - --listen={{ $everywhere }}:7170
        - --http={{ $everywhere }}:7270
        {{- if .Values.etcd.enabled }}
        - --etcd-listen={{ $everywhere }}:{{ .Values.etcd.port }}
        {{- end }}
        {{- range $setting, $value := include "meridian.settings" . | fromJson }}
        - {{ include "meridian.argument" (printf "--set=%s=%s" $setting $value) }}
        {{- end }}
      env:
        - name: MERIDIAN_NAME # for commands: meridian node drain {{ $name }}-0
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: MERIDIAN_ADVERTISE
          value: $(MERIDIAN_NAME).{{ $name }}.$(NAMESPACE).svc:7170
        - name: MERIDIAN_JOIN
          value: {{ join "," $join }}
        - name: MERIDIAN_TLS_DIR
          value: /etc/meridian/tls
        - name: MERIDIAN_ENDPOINTS # for commands in this container
          value: $(MERIDIAN_NAME).{{ $name }}.$(NAMESPACE).svc:7170
        - name: MERIDIAN_ZONE # Kubernetes 1.35 and later copy this label from the machine to the pod; the zone is empty in others
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['topology.kubernetes.io/zone']
      ports:
        - name: grpc
          containerPort: 7170
        - name: http
          containerPort: 7270
        {{- if .Values.etcd.enabled }}
        - name: etcd
          containerPort: {{ .Values.etcd.port }}
        {{- end }}
      startupProbe: # passes while the node loads its data, however long that takes
        httpGet:
          path: /livez
          port: http
        periodSeconds: 2
        failureThreshold: 900
      readinessProbe: # a rolling update goes on when the node has caught up
        httpGet:
          path: /readyz
          port: http
        periodSeconds: 2
      livenessProbe:
        httpGet:
          path: /livez
          port: http
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      volumeMounts:
        - name: data
          mountPath: /data
        {{- include "meridian.tlsMount" . | nindent 8 }}
  volumes:
    {{- include "meridian.tlsVolume" . | nindent 4 }}
{{- end }}

{{- $name := include "meridian.name" . }}
{{- $pod := include "meridian.nodePod" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "meridian.metadata" (list . "") | nindent 2 }}
  annotations:
    meridian/pod-digest: {{ sha256sum $pod | trunc 16 | quote }} # tells the chart whether an upgrade restarts the nodes
spec:
  serviceName: {{ quote $name }}
  replicas: {{ int .Values.nodes }}
  podManagementPolicy: Parallel # the cluster is formed when all nodes run, and no node is ready before, so none may wait for another
  selector:
    matchLabels:
      app: {{ quote $name }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
