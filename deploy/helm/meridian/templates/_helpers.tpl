{{- define "meridian.name" -}}
{{ .Values.name | default .Release.Name }}
{{- end }}

{{- define "meridian.tlsSecret" -}}
{{ .Values.tls.secret | default (printf "%s-tls" (include "meridian.name" .)) }}
{{- end }}

{{/* The name and the labels of an object. Takes a list: the root, and the suffix of the name. */}}
{{- define "meridian.metadata" -}}
{{- $name := include "meridian.name" (first .) -}}
name: {{ print $name (last .) | quote }}
labels:
  app.kubernetes.io/name: meridian
  app.kubernetes.io/instance: {{ quote $name }}
{{- end }}

{{/* A user's text as one argument of a container. Kubernetes would expand $(VARIABLE) in it, and reads $$ as $. */}}
{{- define "meridian.argument" -}}
{{ replace "$" "$$" . | quote }}
{{- end }}

{{/* The settings as a flat JSON object of texts. Numbers pass through toJson, because Helm would print 1e+06. */}}
{{- define "meridian.settings" -}}
{{- $flat := dict }}
{{- range $name, $value := .Values.settings }}
  {{- if kindIs "map" $value }}
    {{- range $key, $inner := $value }}
      {{- $_ := set $flat (print $name "." $key) $inner }}
    {{- end }}
  {{- else }}
    {{- $_ := set $flat $name $value }}
  {{- end }}
{{- end }}
{{- range $name, $value := $flat }}
  {{- $_ := set $flat $name (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- toJson $flat }}
{{- end }}

{{/*
Limits a query of Prometheus to this cluster. Takes a list: the root, and the query.
The Prometheus operator names the job after the service.
*/}}
{{- define "meridian.query" -}}
{{- $name := include "meridian.name" (first .) }}
{{- $namespace := printf "namespace=%q" (first .).Release.Namespace }}
{{- $query := last . | replace `{job="meridian"}` "" | replace `"meridian-backup` (printf `"%s-backup` $name) }}
{{- $query = replace `container="backup-follow"` (printf `container="backup-follow",pod=~"%s-backup-follow-.*"` $name) $query }}
{{- $query = regexReplaceAll `\b(up|meridian_\w+|node_systemd_\w+)\b` $query (printf "${1}{%s,job=%q}" $namespace $name) }}
{{- $query = regexReplaceAll `\b(kube_\w+)` $query (printf "${1}{%s}" $namespace) }}
{{- replace "}{" "," $query }}
{{- end }}
