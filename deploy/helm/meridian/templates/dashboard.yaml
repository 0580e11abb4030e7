{{- $dashboard := .Values.monitoring.dashboard }}
{{- if $dashboard.enabled }}
{{- $cluster := print (include "meridian.name" .) "." .Release.Namespace }}
{{- $model := .Files.Get "generated/grafana.json" | fromJson }}
{{- $_ := set $model "title" (print "Meridian: " $cluster) }}
{{- $_ = set $model "uid" (print "meridian-" (sha256sum $cluster | trunc 16)) }}
{{- $_ = unset $model "description" }}
{{- range $model.templating.list }}
  {{- $_ = set . "query" (include "meridian.query" (list $ .query)) }}
{{- end }}
{{- range $model.panels }}
  {{- range .targets }}
    {{- $_ = set . "expr" (include "meridian.query" (list $ .expr)) }}
  {{- end }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "meridian.metadata" (list $ "-dashboard") | nindent 2 }}
    {{- range $key, $value := $dashboard.labels }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
data:
  {{ printf "meridian-%s.json" $cluster | quote }}: {{ toJson $model | quote }}
{{- end }}
