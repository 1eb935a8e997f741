{{- if and (include "mq9.checksUpgrades" .) (include "mq9.isCluster" .) }}
{{- $installed := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mq9.broker" .)) | int }}
{{- $leaving := untilStep (int .Values.broker.replicas) $installed 1 }}
{{- if $leaving }}
# Runs before an upgrade that removes brokers, and ends it if they still have slots. The error of Helm contains the name of the pod.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "mq9.fullname" . }}-drain-brokers-first
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" (dict "root" . "component" "drain-check") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- include "mq9.toolPod" . | nindent 2 }}
  serviceAccountName: {{ include "mq9.serviceAccount" . }}
  automountServiceAccountToken: false
  containers:
    - name: check
      {{- include "mq9.toolContainer" . | nindent 6 }}
      command: [python, -c, {{ .Files.Get "files/drain_check.py" | toJson }}]
      args:
        - kubectl exec -n {{ .Release.Namespace }} {{ include "mq9.broker" . }}-0 -- mq9-entrypoint
        {{- range $leaving }}
        - {{ include "mq9.broker" $ }}-{{ . }}
        {{- end }}
      env:
        - name: MQ9_META
          value: {{ include "mq9.metaAddresses" . | quote }}
        - name: MQ9_CLUSTER_TOKEN
          valueFrom:
            secretKeyRef:
              name: {{ include "mq9.clusterSecret" . }}
              key: cluster-token
        {{- if .Values.tls.cluster.existingSecret }}
        - name: MQ9_CLUSTER_TLS_CERT
          value: /etc/mq9/cluster-tls/tls.crt
        - name: MQ9_CLUSTER_TLS_KEY
          value: /etc/mq9/cluster-tls/tls.key
        - name: MQ9_CLUSTER_TLS_CA
          value: /etc/mq9/cluster-tls/ca.crt
        {{- end }}
      volumeMounts:
        - name: tmp
          mountPath: /tmp
        {{- if .Values.tls.cluster.existingSecret }}
        - name: cluster-tls
          mountPath: /etc/mq9/cluster-tls
          readOnly: true
        {{- end }}
  volumes:
    - name: tmp
      emptyDir: {}
    {{- with .Values.tls.cluster.existingSecret }}
    - name: cluster-tls
      secret:
        secretName: {{ . }}
        defaultMode: 0440
    {{- end }}
{{- end }}
{{- end }}
