{{- $backup := .Values.backup }}
{{- if and $backup.verify.enabled (or $backup.scheduled.enabled $backup.follow.enabled) -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "meridian.metadata" (list . "-backup-verify") | nindent 2 }}
spec:
  schedule: {{ quote $backup.verify.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 72000
      template:
        {{- include "meridian.backupPod" (dict "root" . "container" "verify" "verb" "verify" "options" list) | nindent 8 }}
{{- end }}
