{{- /*
Refuses an upgrade that would stop a node which the cluster needs. This file makes no object.

A pod is ready if the other nodes can count on it, and a decommissioned node is never ready. This is no hook with a job, because
the check must also work when the image is of an older release, or cannot start.

Helm's account may lack the permission to get pods, and a template cannot catch the error of a forbidden `lookup`. Helm itself gets
the StatefulSet, which counts the ready pods. So pods are looked up only if that count does not decide.
*/}}

{{- /* Helm's error for a forbidden lookup quotes the name of the template, and no other text of the chart. */}}
{{- define "meridian: some pods are not ready. Allow this account to get pods, or check them and pass --set skipUpgradeCheck=true" }}
  {{- range lookup "v1" "Pod" .namespace .pod | dig "status" "conditions" list }}
    {{- if and (eq .type "Ready") (eq .status "True") }}ready{{ end }}
  {{- end }}
{{- end }}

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
  {{- $replicas := int $running.spec.replicas }}
  {{- $readyCount := dig "status" "readyReplicas" 0 $running | int }}
  {{- /* While pods are being removed, the status counts them too. */}}
  {{- $unreadyCount := sub (dig "status" "replicas" 0 $running | max $replicas) $readyCount }}
  {{- $removes := lt (int .Values.nodes) $replicas }}
  {{- $mayHarm := and (gt $readyCount 0) (or $removes (and $restarts (ge $unreadyCount $tolerated))) }}
  {{- $unready := list }}
  {{- range $number := ternary $replicas 0 $mayHarm | until }}
    {{- $pod := printf "%s-%d" $name $number }}
    {{- $isReady := eq $unreadyCount 0 }}
    {{- if not $isReady }}
      {{- $isReady = dict "namespace" $.Release.Namespace "pod" $pod | include "meridian: some pods are not ready. Allow this account to get pods, or check them and pass --set skipUpgradeCheck=true" }}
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
