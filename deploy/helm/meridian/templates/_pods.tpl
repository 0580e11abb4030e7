{{/* The start of every pod template; the caller continues its `spec`. Takes a list: the root, and the suffix of the label `app`. */}}
{{- define "meridian.pod" -}}
{{- $values := (first .).Values -}}
metadata:
  labels:
    app: {{ print (include "meridian.name" (first .)) (last .) | quote }}
    {{- range $key, $value := $values.podLabels }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
  {{- with $values.podAnnotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
  {{- end }}
spec:
  automountServiceAccountToken: false # Meridian does not call Kubernetes
  enableServiceLinks: false # they would add variables that begin with MERIDIAN_
  {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
  {{- with get $values $field }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  securityContext:
    runAsNonRoot: true
    {{- /* `helm upgrade --reuse-values` passes no default for a value that is newer than the release. */}}
    {{- $id := $values.userId | default 7170 }}
    {{- if not (kindIs "string" $id) }}
    runAsUser: {{ int $id }}
    runAsGroup: {{ int $id }}
    fsGroup: {{ int $id }} # may read the secrets
    {{- end }}
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
{{- end }}

{{/* The fields that every container has. Takes a list: the root, and the resources. */}}
{{- define "meridian.container" -}}
image: {{ quote (first .).Values.image }}
{{- with (first .).Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- with last . }}
resources:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
{{- end }}

{{- define "meridian.tlsMount" -}}
- name: tls
  mountPath: /etc/meridian/tls
  readOnly: true
{{- end }}

{{- define "meridian.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ include "meridian.tlsSecret" . | quote }}
    defaultMode: 0440
{{- end }}

{{/* The template of a pod that runs `meridian backup VERB`. Takes a dict with `root`, `container`, `verb` and `options`. */}}
{{- define "meridian.backupPod" -}}
{{- $name := include "meridian.name" .root }}
{{- $backup := .root.Values.backup }}
{{- $target := eq .verb "restore" | ternary .root.Values.restore.source $backup.target }}
{{- $connects := ne .verb "verify" }}
{{- include "meridian.pod" (list .root (print "-backup-" .verb)) }}
  restartPolicy: {{ eq .verb "follow" | ternary "Always" "Never" }}
  {{- with $backup.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  containers:
    - name: {{ .container }}
      {{- include "meridian.container" (list .root .root.Values.jobResources) | nindent 6 }}
      args:
        - backup
        - {{ .verb }}
        - {{ if $target }}{{ include "meridian.argument" $target }}{{ else }}$(TARGET){{ end }}
        {{- if has .verb (list "create" "follow") }}
        - --keep={{ $backup.keep }}
        - --users
        {{- end }}
        {{- if $backup.encrypt }}
        - --key=/etc/meridian/key/backup.key
        {{- end }}
        {{- range .options }}
        - {{ include "meridian.argument" . }}
        {{- end }}
        {{- if $connects }}
        - --endpoints={{ $name }}-client:7170
        - --tls
        - /etc/meridian/tls
        {{- end }}
      {{- if eq .verb "create" }}
      env:
        - name: MERIDIAN_BACKUP_SCHEDULE # the longest time between two jobs; the cluster warns when backups stop
          value: {{ include "meridian.longestPause" $backup.scheduled.schedule }}
      {{- end }}
      {{- with $backup.secret }}
      envFrom:
        - secretRef:
            name: {{ quote . }}
      {{- end }}
      volumeMounts:
        {{- if $connects }}
        {{- include "meridian.tlsMount" . | nindent 8 }}
        {{- end }}
        - name: key
          mountPath: /etc/meridian/key
          readOnly: true
        {{- if $backup.volumeClaim }}
        - name: backups
          mountPath: /backups
        {{- end }}
  volumes:
    {{- if $connects }}
    {{- include "meridian.tlsVolume" .root | nindent 4 }}
    {{- end }}
    - name: key
      secret:
        secretName: {{ $backup.keySecret | default (print $name "-backup-key") | quote }}
        optional: {{ not $backup.encrypt }}
        defaultMode: 0440
    {{- with $backup.volumeClaim }}
    - name: backups
      persistentVolumeClaim:
        claimName: {{ quote . }}
    {{- end }}
{{- end }}
