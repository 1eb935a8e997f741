{{- /*
The first installation generates the secrets. Upgrades read the existing values from Kubernetes and keep them. Without access to
Kubernetes, the Secrets have no random values, so that each rendering is the same: the Job in secrets-job.yaml adds them.
*/}}
{{- $isConnected := include "mq9.isConnected" . }}
{{- range $name, $keys := include "mq9.generatedKeys" . | fromYaml }}
{{- $isAuth := not (has "cluster-token" $keys) }}
{{- $existing := (lookup "v1" "Secret" $.Release.Namespace $name).data | default dict }}
{{- $data := dict }}
{{- if has "password" $keys }}
{{- $_ := set $data "user" (get $existing "user" | default ($.Values.auth.user | b64enc)) }}
{{- end }}
{{- if or $isConnected $existing }}
{{- range $keys }}
{{- $_ := set $data . (get $existing . | default (randAlphaNum 40 | b64enc)) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "mq9.labels" (dict "root" $ "component" (ternary "broker" "meta" $isAuth)) | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: Opaque
{{- with $data }}
data:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
