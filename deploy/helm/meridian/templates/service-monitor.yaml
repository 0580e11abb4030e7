{{- $monitor := .Values.monitoring.serviceMonitor }}
{{- if $monitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "meridian.metadata" (list $ "") | nindent 2 }}
    {{- range $key, $value := $monitor.labels }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: meridian
      app.kubernetes.io/instance: {{ include "meridian.name" . | quote }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: http
      interval: {{ $monitor.interval }}
      relabelings: # a pod keeps its name when it is replaced, but not its address
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
