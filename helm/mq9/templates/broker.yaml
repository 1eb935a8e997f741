{{- $role := dict "root" . "component" "broker" "values" .Values.broker "isStateless" false }}
{{- $pod := include "mq9.brokerPod" $role }}
{{- $replicas := int (include "mq9.brokers" .) }}
{{- include "mq9.checkRollingUpdate" (dict "root" . "name" (include "mq9.broker" .) "pod" $pod "spare" (include "mq9.spareBrokers" .)) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "mq9.broker" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
  annotations:
    mq9/pod-checksum: {{ sha256sum $pod | quote }}
spec:
  serviceName: {{ include "mq9.broker" . }}
  replicas: {{ $replicas }}
  # All pods start at the same time, because a broker is ready only when it has compared its data with the others.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "mq9.selector" $role | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  {{- if .Values.broker.persistence.enabled }}
  {{- include "mq9.claim" $role | nindent 2 }}
  {{- end }}
