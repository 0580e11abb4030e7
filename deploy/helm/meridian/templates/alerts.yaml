{{- /* A pod without an address is no target of Prometheus, so MeridianNodeDown does not fire for it. */}}
{{- define "meridian.missingNodesRule" -}}
alert: MeridianNodesMissing
expr: {{ int .Values.nodes }} - (count(up) or vector(0)) > 0
for: 5m
labels: { severity: critical }
annotations:
  summary: {{ quote "{{ $value }} nodes have no running pod" }}
  description: "`kubectl describe pod` says why a pod does not start."
{{- end }}

{{- $name := include "meridian.name" . }}
{{- $alerts := .Values.monitoring.alerts }}
{{- if $alerts.enabled }}
{{- $group := first (.Files.Get "generated/alerts.yaml" | fromYaml).groups }}
{{- $rules := dict }}
{{- range $rule := append $group.rules (include "meridian.missingNodesRule" . | fromYaml) }}
  {{- $_ := set $rule "expr" (include "meridian.query" (list $ $rule.expr) | trim) }}
  {{- $_ = set $rule.annotations "description" (replace "meridian-backup" (print $name "-backup") $rule.annotations.description) }}
  {{- $_ = merge $rule.labels (dict "namespace" $.Release.Namespace "meridian" $name) }}
  {{- $_ = set $rules $rule.alert $rule }}
{{- end }}
{{- range uniq $alerts.without }}
  {{- if not (hasKey $rules .) }}
    {{- fail (printf "monitoring.alerts.without: there is no rule %q" .) }}
  {{- end }}
  {{- $_ := unset $rules . }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "meridian.metadata" (list $ "") | nindent 2 }}
    {{- range $key, $value := $alerts.labels }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
spec:
  groups:
    - name: meridian
      rules:
        {{- range $rules }}
        {{- list . | toYaml | nindent 8 }}
        {{- end }}
{{- end }}
