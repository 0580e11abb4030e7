# Backups of the cluster in kubernetes.yaml to S3, every six hours. See docs/backup.md.
#
#   kubectl create secret generic meridian-backup --from-literal=TARGET=s3://BUCKET/PATH \
#     --from-literal=AWS_ACCESS_KEY_ID=… --from-literal=AWS_SECRET_ACCESS_KEY=… --from-literal=AWS_REGION=…
#   kubectl apply -f deploy/kubernetes-backup.yaml
#   kubectl create job --from=cronjob/meridian-backup first-backup
apiVersion: batch/v1
kind: CronJob
metadata:
  name: meridian-backup
spec:
  schedule: "0 */6 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 5 # each attempt continues with the files that are there
      activeDeadlineSeconds: 18000
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false # they would add variables that begin with MERIDIAN_
          securityContext:
            runAsNonRoot: true
            runAsUser: 7170
            runAsGroup: 7170
            fsGroup: 7170
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: meridian
              args: ["backup", "create", "$(TARGET)", "--keep", "30d", "--users",
                     "--endpoints", "meridian-client:7170", "--tls", "/etc/meridian/tls"]
              envFrom:
                - secretRef:
                    name: meridian-backup
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              volumeMounts:
                - name: tls
                  mountPath: /etc/meridian/tls
                  readOnly: true
          volumes:
            - name: tls
              secret:
                secretName: meridian-tls
                defaultMode: 0440
