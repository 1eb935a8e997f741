{{- if include "mq9.hasStateless" . }}
{{- /* The defaults are repeated here, because --reuse-values takes those of the earlier chart. */}}
{{- $given := .Values.stateless }}
{{- $autoscaling := mergeOverwrite (dict "minReplicas" 2 "maxReplicas" 10 "targetCPUUtilizationPercentage" 70) (default dict $given.autoscaling) }}
{{- $values := set (deepCopy .Values.broker) "antiAffinity" "soft" }}
{{- range $key, $value := $given }}
{{- $_ := set $values $key $value }}
{{- end }}
{{- $_ := set $values "settings" (mergeOverwrite (deepCopy (default dict .Values.broker.settings)) (default dict $given.settings)) }}
{{- $role := dict "root" . "component" "broker" "values" $values "isStateless" true }}
{{- if include "mq9.isCluster" . }}
{{- include "mq9.checkBroker" $role }}
{{- end }}
{{- $name := printf "%s-stateless" (include "mq9.fullname" .) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
spec:
  {{- if not $autoscaling.enabled }}
  replicas: {{ $given.replicas }}
  {{- end }}
  # A pod stops only when its successor can take its clients.
  strategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 0, maxSurge: 25% }
  selector:
    {{- include "mq9.labelSelector" $role | nindent 4 }}
  template:
    {{- include "mq9.brokerPod" $role | nindent 4 }}
{{- if $autoscaling.enabled }}
{{- if gt (int $autoscaling.minReplicas) (int $autoscaling.maxReplicas) }}
{{- fail (printf "stateless.autoscaling: minReplicas is %d, which is more than maxReplicas, %d" (int $autoscaling.minReplicas) (int $autoscaling.maxReplicas)) }}
{{- end }}
{{- $resources := default dict $values.resources }}
{{- if not (or (dig "requests" "cpu" "" $resources) (dig "limits" "cpu" "" $resources)) }}
{{- fail "stateless.autoscaling compares the use of the processor with its request: set stateless.resources.requests.cpu" }}
{{- end }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }} }
  minReplicas: {{ $autoscaling.minReplicas }}
  maxReplicas: {{ $autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: { type: Utilization, averageUtilization: {{ $autoscaling.targetCPUUtilizationPercentage }} }
  # The clients of each pod that stops connect again, so remove one pod at a time.
  behavior:
    scaleDown:
      policies:
        - { type: Pods, value: 1, periodSeconds: 60 }
{{- end }}
{{- if dig "podDisruptionBudget" "enabled" true $given }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
spec:
  maxUnavailable: {{ dig "podDisruptionBudget" "maxUnavailable" 1 $given }}
  {{- if semverCompare ">=1.27.0-0" .Capabilities.KubeVersion.Version }}
  unhealthyPodEvictionPolicy: AlwaysAllow  # these pods have no data
  {{- end }}
  selector:
    {{- include "mq9.labelSelector" $role | nindent 4 }}
{{- end }}
{{- end }}
