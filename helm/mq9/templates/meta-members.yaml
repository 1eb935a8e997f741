{{- if include "mq9.isCluster" . }}
{{- $wanted := int .Values.meta.replicas }}
{{- $installed := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mq9.meta" .)) | int }}
{{- if and $installed (ne $installed $wanted) }}
# Runs before an upgrade that changes meta.replicas. Nodes leave before their pods are deleted.
# New nodes are only announced: they join when the upgrade has created their pods.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "mq9.fullname" . }}-change-meta-nodes
  namespace: {{ .Release.Namespace }}
  labels:
    {{- /* The installed network policy lets pods with this label reach the meta service. */}}
    {{- include "mq9.labels" (dict "root" . "component" "drain-check") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "1"  # after the checks, which change nothing
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- include "mq9.toolPod" . | nindent 2 }}
  serviceAccountName: {{ include "mq9.serviceAccount" . }}
  automountServiceAccountToken: false
  containers:
    - name: change
      {{- include "mq9.toolContainer" . | nindent 6 }}
      command: [python, -m, mq9.cli, cluster, meta]
      args:
        {{- if gt $wanted $installed }}
        - add
        - --no-wait
        - {{ include "mq9.metaMembers" . | quote }}
        {{- else }}
        - remove
        {{- range untilStep $wanted $installed 1 }}
        - {{ include "mq9.meta" $ }}-{{ . }}
        {{- end }}
        {{- end }}
        {{- /* New nodes have no address yet, and their errors would hide that of a running one. */}}
        {{- $addresses := splitList "," (include "mq9.metaAddresses" .) }}
        - --meta={{ join "," (slice $addresses 0 (min $installed $wanted)) }}
        - --timeout=60
      {{- include "mq9.metaAccess" . }}
{{- end }}
{{- end }}
