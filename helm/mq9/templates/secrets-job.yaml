{{- $keys := include "mq9.generatedKeys" . | fromYaml }}
{{- if and $keys (not (include "mq9.isConnected" .)) }}
{{- $role := dict "root" . "component" "secrets" }}
{{- $name := printf "%s-secrets" (include "mq9.fullname" .) }}
{{- $pod := include "mq9.secretsPod" (dict "root" . "name" $name "keys" $keys) }}
# Only without access to Kubernetes, as in `helm template`. The other pods wait until this Job has filled the Secrets.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ keys $keys | sortAlpha | toJson }}
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # The pod of a Job cannot change, so another pod gets another Job.
  name: {{ $name }}-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}

{{- define "mq9.secretsPod" -}}
metadata:
  labels:
    {{- include "mq9.selector" (dict "root" .root "component" "secrets") | nindent 4 }}
    sidecar.istio.io/inject: "false"  # with a sidecar, the pod would never end
  annotations:
    linkerd.io/inject: disabled
spec:
  {{- include "mq9.toolPod" .root | nindent 2 }}
  serviceAccountName: {{ .name }}
  containers:
    - name: fill
      {{- include "mq9.toolContainer" .root | nindent 6 }}
      command: [python, -c, {{ .root.Files.Get "files/fill_secrets.py" | toJson }}]
      args: [{{ .root.Release.Namespace | quote }}, {{ toJson .keys | quote }}]
{{- end }}
