{{- $name := include "meridian.name" . }}
{{- $manager := .Values.tls.certManager }}
{{- if $manager.enabled -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "meridian.metadata" (list . "") | nindent 2 }}
spec:
  secretName: {{ include "meridian.tlsSecret" . | quote }}
  issuerRef: {{ $manager.issuerRef | default (dict "kind" "Issuer" "name" (print $name "-ca")) | toJson }}
  commonName: node.meridian
  dnsNames:
    - node.meridian
    {{- $namespace := print "." .Release.Namespace }}
    {{- range list "" $namespace (print $namespace ".svc") (print $namespace ".svc." $manager.clusterDomain) }}
    - {{ print $name "-client" . | quote }}
    {{- if . }}
    - {{ print "*." $name . | quote }}
    {{- end }}
    {{- end }}
    {{- range $manager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
{{- if not $manager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "meridian.metadata" (list . "-ca") | nindent 2 }}
spec:
  ca:
    secretName: {{ $name }}-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "meridian.metadata" (list . "-ca") | nindent 2 }}
spec:
  secretName: {{ $name }}-ca
  issuerRef:
    kind: Issuer
    name: {{ $name }}-self-signed
  isCA: true
  commonName: Meridian CA of {{ $name }}
  duration: 87600h # ten years
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Never # tokens contain the hash of this key
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "meridian.metadata" (list . "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
{{- end }}
{{- end }}
