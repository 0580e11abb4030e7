{{- /* Refuses values that the schema cannot check, or not with a message that helps. This file makes no object. */}}
{{- $name := include "meridian.name" . }}
{{- $backup := .Values.backup }}

{{- /* The name of a CronJob has at most 52 characters, and the longest suffix is "-backup-verify". */}}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,36}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q cannot name a cluster: set name to at most 38 small letters, digits and hyphens, with a letter first" $name) }}
{{- end }}
{{- if not .Values.image }}
  {{- fail "image is missing: build deploy/Dockerfile, push the image to your registry, and pass --set image=IMAGE:TAG" }}
{{- end }}
{{- if gt (int .Values.replicationFactor) (int .Values.nodes) }}
  {{- fail "replicationFactor is above nodes: each replica needs a node of its own" }}
{{- end }}
{{- with .Values.disruptionBudget }}
  {{- $tolerated := include "meridian.failuresTolerated" $ | int }}
  {{- if and .enabled (gt (int .maxUnavailable) $tolerated) }}
    {{- fail (printf "disruptionBudget.maxUnavailable is above %d: a drain could leave a partition without a quorum" $tolerated) }}
  {{- end }}
{{- end }}
{{- if has (int .Values.etcd.port) (list 7170 7270) }}
  {{- fail "etcd.port is in use: the nodes listen at 7170 and 7270" }}
{{- end }}
{{- if hasKey (.Values.podLabels | default dict) "app" }}
  {{- fail "podLabels.app is set by the chart: the services select pods by it" }}
{{- end }}
{{- range $setting, $_ := include "meridian.settings" . | fromJson }}
  {{- if has $setting (list "data" "listen" "advertise" "join" "http" "name" "zone" "tls.dir" "tls.name" "etcd.listen") }}
    {{- fail (printf "settings.%s is set by the chart: remove it" $setting) }}
  {{- end }}
{{- end }}
{{- if and (or $backup.scheduled.enabled $backup.follow.enabled) (not (or $backup.target $backup.secret)) }}
  {{- fail "backup.target is missing: set it to s3://BUCKET/PATH or /backups/FOLDER" }}
{{- end }}
{{- range list $backup.target .Values.restore.source }}
  {{- if and (hasPrefix "/" .) (not $backup.volumeClaim) }}
    {{- fail (printf "backup.volumeClaim is missing: the folder %q needs a volume" .) }}
  {{- end }}
{{- end }}
{{- with .Values.monitoring }}
  {{- if and (or .alerts.enabled .dashboard.enabled) (not .serviceMonitor.enabled) }}
    {{- fail "monitoring.serviceMonitor.enabled is false: the alerts and the dashboard select metrics by its labels" }}
  {{- end }}
{{- end }}
