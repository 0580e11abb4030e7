{{- $restore := .Values.restore }}
{{- if $restore.source -}}
# Only a template for `kubectl create job --from`. A plain job could run again with an upgrade, and bring deleted rows back.
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "meridian.metadata" (list . "-restore") | nindent 2 }}
spec:
  suspend: true
  schedule: "0 0 31 2 *" # never
  jobTemplate:
    spec:
      backoffLimit: 0 # a second attempt needs --missing
      template:
        {{- include "meridian.backupPod" (dict "root" . "container" "restore" "verb" "restore" "options" $restore.options) | nindent 8 }}
{{- end }}
