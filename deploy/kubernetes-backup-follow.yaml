# Copies every change of the cluster in kubernetes.yaml to S3, and makes the backups that it needs. See docs/operate/backup.md.
#
# Make the secrets as the top of kubernetes-backup.yaml says. The jobs of that file can run beside this one. Then:
#
#   kubectl apply -f deploy/kubernetes-backup-follow.yaml
#   kubectl logs deployment/meridian-backup-follow
#
# deploy/helm/generate.sh generates this file from the Helm chart. Edit only a copy.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "meridian-backup-follow"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
spec:
  replicas: 1
  strategy:
    type: Recreate # the new pod continues where the files of the old one end
  selector:
    matchLabels:
      app: meridian-backup-follow
  template:
    metadata:
      labels:
        app: "meridian-backup-follow"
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
      restartPolicy: Always
      containers:
        - name: backup-follow
          image: "meridian"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          args:
            - backup
            - follow
            - $(TARGET)
            - --keep=30d
            - --users
            - --endpoints=meridian-client:7170
            - --tls
            - /etc/meridian/tls
          envFrom:
            - secretRef:
                name: "meridian-backup"
          volumeMounts:
            - name: tls
              mountPath: /etc/meridian/tls
              readOnly: true
            - name: key
              mountPath: /etc/meridian/key
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: "meridian-tls"
            defaultMode: 0440
        - name: key
          secret:
            secretName: "meridian-backup-key"
            optional: true
            defaultMode: 0440
