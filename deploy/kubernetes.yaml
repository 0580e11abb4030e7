# Three nodes with encrypted connections, and a job that forms the cluster. Build and push the image of deploy/Dockerfile, and write
# its name into both places that say `image:`. Make the certificates once, then apply this file:
#
#   meridian cert new certs '*.meridian.default.svc' meridian-client.default.svc      # the namespace is `default`
#   kubectl create secret generic meridian-tls --from-file=certs/node
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl exec meridian-0 -- meridian cluster status
#
# If the pods have only IPv6 addresses, write [::] instead of 0.0.0.0 below. See docs/operate/kubernetes.md.
#
# deploy/helm/generate.sh generates this file from the Helm chart. Edit only a copy.
---
# Programs connect to this service. It leads only to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: "meridian-client"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
spec:
  selector:
    app: "meridian"
  ports:
    - name: grpc
      port: 7170
---
# The nodes find each other with this service.
apiVersion: v1
kind: Service
metadata:
  name: "meridian"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None # each node has an address of its own: meridian-0.meridian
  publishNotReadyAddresses: true # a node that is not ready still finds the others, and answers eventual reads
  selector:
    app: "meridian"
  ports:
    - name: grpc
      port: 7170
    - name: http
      port: 7270
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "meridian"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
  annotations:
    meridian/pod-digest: "c82b786e25c188ff" # tells the chart whether an upgrade restarts the nodes
spec:
  serviceName: "meridian"
  replicas: 3
  podManagementPolicy: Parallel # the cluster is formed when all nodes run, and no node is ready before, so none may wait for another
  selector:
    matchLabels:
      app: "meridian"
  template:
    metadata:
      labels:
        app: "meridian"
    spec:
      automountServiceAccountToken: false # Meridian does not call Kubernetes
      enableServiceLinks: false # they would add variables that begin with MERIDIAN_
      securityContext:
        runAsNonRoot: true
        runAsUser: 7170
        runAsGroup: 7170
        fsGroup: 7170 # may read the secrets
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 60 # a node first hands over the partitions that it leads
      affinity:
        podAntiAffinity: # each node on a machine of its own
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: "meridian"
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: "meridian"
      containers:
        - name: meridian
          image: "meridian"
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          args:
            - start
            - --data=/data/node
            - --listen=0.0.0.0:7170
            - --http=0.0.0.0:7270
          env:
            - name: MERIDIAN_NAME # for commands: meridian node drain meridian-0
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: MERIDIAN_ADVERTISE
              value: $(MERIDIAN_NAME).meridian.$(NAMESPACE).svc:7170
            - name: MERIDIAN_JOIN
              value: meridian-0.meridian.$(NAMESPACE).svc:7170,meridian-1.meridian.$(NAMESPACE).svc:7170,meridian-2.meridian.$(NAMESPACE).svc:7170
            - name: MERIDIAN_TLS_DIR
              value: /etc/meridian/tls
            - name: MERIDIAN_ENDPOINTS # for commands in this container
              value: $(MERIDIAN_NAME).meridian.$(NAMESPACE).svc:7170
            - name: MERIDIAN_ZONE # Kubernetes 1.35 and later copy this label from the machine to the pod; the zone is empty in others
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          ports:
            - name: grpc
              containerPort: 7170
            - name: http
              containerPort: 7270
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
            - name: tls
              mountPath: /etc/meridian/tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: "meridian-tls"
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 20Gi
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "meridian"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: "meridian"
---
# Forms the cluster when all nodes in MERIDIAN_JOIN answer. It changes nothing if there is one, even if that is down, so it may run
# again. Kubernetes refuses to change the pod of a job, so the name has a hash of the pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: "meridian-init-904ab953"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
spec:
  backoffLimit: 20 # the nodes may need some time to start
  ttlSecondsAfterFinished: 300 # then the job can be applied again, also after it has failed or was edited
  template:
    metadata:
      labels:
        app: "meridian-init"
    spec:
      automountServiceAccountToken: false # Meridian does not call Kubernetes
      enableServiceLinks: false # they would add variables that begin with MERIDIAN_
      securityContext:
        runAsNonRoot: true
        runAsUser: 7170
        runAsGroup: 7170
        fsGroup: 7170 # may read the secrets
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      restartPolicy: OnFailure
      containers:
        - name: init
          image: "meridian"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          args:
            - init
            - --replicas=3
            - --endpoints=meridian-0.meridian:7170
            - --tls
            - /etc/meridian/tls
          volumeMounts:
            - name: tls
              mountPath: /etc/meridian/tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: "meridian-tls"
            defaultMode: 0440
