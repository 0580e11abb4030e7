# Backups of the cluster in kubernetes.yaml to S3, every six hours, and a check of the newest one every day. See docs/operate/backup.md.
#
#   (umask 077; set -C; openssl rand -hex 32 >backup.key)   # keep a copy away from the cluster: without it, nobody can restore
#   kubectl create secret generic meridian-backup-key --from-file=backup.key
#   kubectl create secret generic meridian-backup --from-literal=TARGET=s3://BUCKET/PATH \
#     --from-literal=MERIDIAN_BACKUP_KEY_FILE=/etc/meridian/key/backup.key \
#     --from-literal=AWS_ACCESS_KEY_ID=… --from-literal=AWS_SECRET_ACCESS_KEY=… --from-literal=AWS_REGION=…
#   kubectl apply -f deploy/kubernetes-backup.yaml
#   kubectl create job --from=cronjob/meridian-backup first-backup
#
# For backups without encryption, leave out the key and MERIDIAN_BACKUP_KEY_FILE.
#
# deploy/helm/generate.sh generates this file from the Helm chart. Edit only a copy.
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: "meridian-backup"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
spec:
  schedule: "0 */6 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 5 # each attempt continues with the files that are there
      podFailurePolicy:
        rules: # 2 means wrong options. 8 means that a backup was made, but lacks a part; the next job tries again
          - action: FailJob
            onExitCodes: { operator: In, values: [2, 8] }
      activeDeadlineSeconds: 18000
      template:
        metadata:
          labels:
            app: "meridian-backup-create"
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
          restartPolicy: Never
          containers:
            - name: backup
              image: "meridian"
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              args:
                - backup
                - create
                - $(TARGET)
                - --keep=30d
                - --users
                - --endpoints=meridian-client:7170
                - --tls
                - /etc/meridian/tls
              env:
                - name: MERIDIAN_BACKUP_SCHEDULE # the longest time between two jobs; the cluster warns when backups stop
                  value: 6h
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
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: "meridian-backup-verify"
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 72000
      template:
        metadata:
          labels:
            app: "meridian-backup-verify"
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
          restartPolicy: Never
          containers:
            - name: verify
              image: "meridian"
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              args:
                - backup
                - verify
                - $(TARGET)
              envFrom:
                - secretRef:
                    name: "meridian-backup"
              volumeMounts:
                - name: key
                  mountPath: /etc/meridian/key
                  readOnly: true
          volumes:
            - name: key
              secret:
                secretName: "meridian-backup-key"
                optional: true
                defaultMode: 0440
