{{- $scheduled := .Values.backup.scheduled }}
{{- if $scheduled.enabled -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "meridian.metadata" (list . "-backup") | nindent 2 }}
spec:
  schedule: {{ quote $scheduled.schedule }}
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
        {{- include "meridian.backupPod" (dict "root" . "container" "backup" "verb" "create" "options" $scheduled.options) | nindent 8 }}
{{- end }}
