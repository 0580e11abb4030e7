{{- $name := include "meridian.name" . -}}
# Programs connect to this service. It leads only to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "meridian.metadata" (list . "-client") | nindent 2 }}
spec:
  selector:
    app: {{ quote $name }}
  ports:
    - name: grpc
      port: 7170
    {{- if .Values.etcd.enabled }}
    - name: etcd
      port: {{ .Values.etcd.port }}
    {{- end }}
---
# The nodes find each other with this service.
apiVersion: v1
kind: Service
metadata:
  {{- include "meridian.metadata" (list . "") | nindent 2 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None # each node has an address of its own: {{ $name }}-0.{{ $name }}
  publishNotReadyAddresses: true # a node that is not ready still finds the others, and answers eventual reads
  selector:
    app: {{ quote $name }}
  ports:
    - name: grpc
      port: 7170
    - name: http
      port: 7270
    {{- if .Values.etcd.enabled }}
    - name: etcd
      port: {{ .Values.etcd.port }}
    {{- end }}
