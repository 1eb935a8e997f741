{{- if include "mq9.isCluster" . }}
{{- range $component, $spare := dict "broker" (include "mq9.spareBrokers" .) "meta" (include "mq9.spareMetas" .) }}
{{- $values := get $.Values $component }}
{{- $role := dict "root" $ "component" $component }}
{{- if $values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "mq9.fullname" $ }}-{{ $component }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
spec:
  # unhealthyPodEvictionPolicy keeps its default, IfHealthyBudget: a pod that is not ready can still be in sync for some slots.
  maxUnavailable: {{ min (int $spare) (int (include "mq9.wantedUnavailable" $values)) }}
  selector:
    {{- include "mq9.labelSelector" $role | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
