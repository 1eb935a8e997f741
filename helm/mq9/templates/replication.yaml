{{- if include "mq9.isCluster" . }}
# The numbers for the first start. They are not in the pod template, so that a change of broker.replicas restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mq9.fullname" . }}-replication
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" (dict "root" . "component" "meta") | nindent 4 }}
data:
  MQ9_META_REPLICATION_FACTOR: {{ include "mq9.replicationFactor" . | quote }}
  MQ9_META_MIN_IN_SYNC: {{ include "mq9.minInSync" . | quote }}
{{- end }}
