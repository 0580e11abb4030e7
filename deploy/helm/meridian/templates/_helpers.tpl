{{- define "meridian.name" -}}
{{ .Values.name | default .Release.Name }}
{{- end }}

{{- define "meridian.tlsSecret" -}}
{{ .Values.tls.secret | default (printf "%s-tls" (include "meridian.name" .)) }}
{{- end }}

{{/* How many nodes may be away at a time. The placement driver has at most five replicas, so it tolerates two failures. */}}
{{- define "meridian.failuresTolerated" -}}
{{ div (sub .Values.replicationFactor 1) 2 | max 1 | min 2 }}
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
{{ kindIs "string" . | ternary . (toJson .) | replace "$" "$$" | quote }}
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
  {{- if kindIs "slice" $value }}
    {{- $value = join "," $value }}
  {{- end }}
  {{- $_ := set $flat $name (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- toJson $flat }}
{{- end }}

{{/*
The longest time between two runs of a cron schedule, or a little more. The coarsest field that is not `*` decides: with `*` and a step,
that many of its units; else one of the next larger unit.
*/}}
{{- define "meridian.longestPause" -}}
{{- $named := dict "@hourly" "1h" "@daily" "1d" "@midnight" "1d" "@weekly" "7d" "@monthly" "31d" }}
{{- $pause := get $named . | default "366d" }}
{{- if not (hasPrefix "@" .) }}
  {{- $fields := regexSplit " +" . -1 }}
  {{- $pause = "1m" }}
  {{- range list (list 0 "m" "1h") (list 1 "h" "1d") (list 4 "d" "7d") (list 2 "d" "62d") (list 3 "" "366d") }}
    {{- $field := index $fields (first .) }}
    {{- if and (index . 1) (regexMatch `^\*/[1-9][0-9]?$` $field) }}
      {{- $pause = print (substr 2 -1 $field) (index . 1) }}
    {{- else if not (has $field (list "*" "?")) }}
      {{- $pause = last . }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $pause }}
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
{{- $query = regexReplaceAll `\b(up|meridian_\w+|process_\w+|node_systemd_\w+)\b` $query (printf "${1}{%s,job=%q}" $namespace $name) }}
{{- $query = regexReplaceAll `\b(kube_\w+)` $query (printf "${1}{%s}" $namespace) }}
{{- replace "}{" "," $query }}
{{- end }}
