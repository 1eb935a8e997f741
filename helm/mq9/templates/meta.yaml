{{- if include "mq9.isCluster" . }}
{{- $role := dict "root" . "component" "meta" "values" .Values.meta }}
{{- $pod := include "mq9.metaPod" . }}
{{- include "mq9.checkRollingUpdate" (dict "root" . "name" (include "mq9.meta" .) "pod" $pod "spare" (include "mq9.spareMetas" .)) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "mq9.meta" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
  annotations:
    mq9/pod-checksum: {{ sha256sum $pod | quote }}
spec:
  serviceName: {{ include "mq9.meta" . }}
  replicas: {{ .Values.meta.replicas }}
  # All pods start at the same time, because the meta nodes create the cluster together.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "mq9.selector" $role | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  {{- if .Values.meta.persistence.enabled }}
  {{- include "mq9.claim" $role | nindent 2 }}
  {{- end }}
{{- end }}
