{{- /*
Refuses an upgrade that would stop a node which the cluster needs. This file makes no object.

A pod is ready if the other nodes can count on it, and a decommissioned node is never ready. This is no hook with a job, because
the check must also work when the image is of an older release, or cannot start.
*/}}
{{- $name := include "meridian.name" . }}
{{- $running := dict }}
{{- if not .Values.skipUpgradeCheck }}
  {{- $running = lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- end }}
{{- if $running }}
  {{- $digest := include "meridian.nodePod" . | sha256sum | trunc 16 }}
  {{- $restarts := ne $digest (dig "metadata" "annotations" "meridian/pod-digest" "" $running) }}
  {{- $tolerated := include "meridian.failuresTolerated" . | int }}
  {{- $anyway := "To go on anyway, pass --set skipUpgradeCheck=true" }}
  {{- $unready := list }}
  {{- range $number := until (int $running.spec.replicas) }}
    {{- $pod := printf "%s-%d" $name $number }}
    {{- $isReady := false }}
    {{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list }}
      {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
    {{- end }}
    {{- if not $isReady }}
      {{- $unready = append $unready $pod }}
    {{- else if ge $number (int $.Values.nodes) }}
      {{- fail (printf "nodes is too low: first run `meridian node decommission %s`, and wait until that pod is not ready. %s" $pod $anyway) }}
    {{- else if and $restarts (ge (len $unready) $tolerated) }}
      {{- /* Kubernetes restarts from the highest number down. It waits for the pods above, but not for those below. */}}
      {{- fail (printf "%s would restart while %s is not ready, so partitions could lose their quorum. %s" $pod (join ", " $unready) $anyway) }}
    {{- end }}
  {{- end }}
{{- end }}
