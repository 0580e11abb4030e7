{{- define "meridian.initPod" -}}
{{- $name := include "meridian.name" . }}
{{- include "meridian.pod" (list . "-init") }}
  restartPolicy: OnFailure
  containers:
    - name: init
      {{- include "meridian.container" (list . .Values.jobResources) | nindent 6 }}
      args:
        - init
        - --replicas={{ .Values.replicationFactor }}
        - --endpoints={{ $name }}-0.{{ $name }}:7170
        - --tls
        - /etc/meridian/tls
      volumeMounts:
        {{- include "meridian.tlsMount" . | nindent 8 }}
  volumes:
    {{- include "meridian.tlsVolume" . | nindent 4 }}
{{- end }}

{{- /* This is no hook: `helm install --wait` runs hooks when the nodes are ready, and they are ready only after this job. */}}
{{- $pod := include "meridian.initPod" . -}}
# Forms the cluster when all nodes in MERIDIAN_JOIN answer. It changes nothing if there is one, even if that is down, so it may run
# again. Kubernetes refuses to change the pod of a job, so the name has a hash of the pod.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "meridian.metadata" (list . (print "-init-" (sha256sum $pod | trunc 8))) | nindent 2 }}
spec:
  backoffLimit: 20 # the nodes may need some time to start
  ttlSecondsAfterFinished: 300 # then the job can be applied again, also after it has failed or was edited
  template:
    {{- $pod | nindent 4 }}
