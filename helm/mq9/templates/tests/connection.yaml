{{- if not .Values.tls.client.existingSecret }}
# `helm test RELEASE` runs this pod: a client connects through the Service and sends one request.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "mq9.fullname" . }}-test-connection
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" (dict "root" . "component" "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "mq9.toolPod" . | nindent 2 }}
  serviceAccountName: {{ include "mq9.serviceAccount" . }}
  automountServiceAccountToken: false
  containers:
    - name: check
      {{- include "mq9.toolContainer" . | nindent 6 }}
      args: [check, connection]
      env:
        - name: MQ9_URL
          value: nats://{{ include "mq9.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:{{ .Values.service.port }}
        {{- if eq .Values.auth.mode "token" }}
        - name: MQ9_TOKEN
          valueFrom:
            secretKeyRef:
              name: {{ include "mq9.authSecret" . }}
              key: token
        {{- else if eq .Values.auth.mode "password" }}
        - name: MQ9_USER
          valueFrom:
            secretKeyRef:
              name: {{ include "mq9.authSecret" . }}
              key: user
        - name: MQ9_PASSWORD
          valueFrom:
            secretKeyRef:
              name: {{ include "mq9.authSecret" . }}
              key: password
        {{- end }}
      volumeMounts:
        - name: tmp
          mountPath: /tmp
  volumes:
    - name: tmp
      emptyDir: {}
{{- end }}
