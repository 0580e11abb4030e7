{{- $follow := .Values.backup.follow }}
{{- if $follow.enabled -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "meridian.metadata" (list . "-backup-follow") | nindent 2 }}
spec:
  replicas: 1
  strategy:
    type: Recreate # the new pod continues where the files of the old one end
  selector:
    matchLabels:
      app: {{ include "meridian.name" . }}-backup-follow
  template:
    {{- include "meridian.backupPod" (dict "root" . "container" "backup-follow" "verb" "follow" "options" $follow.options) | nindent 4 }}
{{- end }}
