{{- $role := dict "root" . "component" "broker" "values" .Values.broker }}
{{- $settings := .Values.broker.settings }}
{{- if .Values.console.ingress.enabled }}
{{- $hosts := compact (list .Values.console.ingress.host $settings.monitor_allowed_hosts) }}
{{- $settings = merge (dict "monitor_allowed_hosts" (join "," $hosts)) $settings }}
{{- end }}
{{- $grace := ternary $settings.lame_duck_grace_s 10 (hasKey $settings "lame_duck_grace_s") }}
{{- $close := ternary $settings.lame_duck_close_s 30 (hasKey $settings "lame_duck_close_s") }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "mq9.broker" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $role | nindent 4 }}
spec:
  serviceName: {{ include "mq9.broker" . }}
  replicas: {{ ternary .Values.broker.replicas 1 (eq .Values.mode "cluster") }}
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # An update gives each broker this time to catch up and be in sync again, before it replaces the next one.
  minReadySeconds: {{ ternary 10 0 (eq .Values.mode "cluster") }}
  selector:
    matchLabels:
      {{- include "mq9.selector" $role | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "mq9.selector" $role | nindent 8 }}
        app.kubernetes.io/part-of: mq9
        {{- with .Values.broker.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.broker.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "mq9.podSpec" $role | nindent 6 }}
      # The sum of the preStop pause, the lame duck mode, and the time for the last commits.
      terminationGracePeriodSeconds: {{ add .Values.broker.preStopSeconds (ceil $grace) (ceil $close) .Values.broker.shutdownMarginSeconds }}
      containers:
        - name: broker
          image: {{ include "mq9.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [{{ ternary "broker" "server" (eq .Values.mode "cluster") }}]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MQ9_HOST
              value: {{ .Values.listenAddress | quote }}
            - name: MQ9_MONITOR_HOST
              value: {{ .Values.listenAddress | quote }}
            - name: MQ9_SERVER_NAME
              value: $(POD_NAME)
            - name: MQ9_DATA_DIR
              value: /var/lib/mq9/broker
            {{- if include "mq9.isCluster" . }}
            - name: MQ9_NODE_ID
              value: $(POD_NAME)
            - name: MQ9_META
              value: {{ include "mq9.metaAddresses" . | quote }}
            - name: MQ9_PEER_HOST
              value: {{ .Values.listenAddress | quote }}
            - name: MQ9_PEER_ADVERTISE
              value: $(POD_NAME).{{ include "mq9.brokerDomain" . }}:9324
            - name: MQ9_CLIENT_ADVERTISE
              value: $(POD_NAME).{{ include "mq9.brokerDomain" . }}:4222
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
            {{- if .Values.broker.zoneFromPodLabel }}
            - name: MQ9_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- end }}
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
            {{- else }}
            - name: MQ9_OPEN
              value: "true"
            {{- end }}
            {{- if .Values.tls.client.existingSecret }}
            - name: MQ9_TLS_CERT
              value: /etc/mq9/client-tls/tls.crt
            - name: MQ9_TLS_KEY
              value: /etc/mq9/client-tls/tls.key
            {{- if .Values.tls.client.verify }}
            - name: MQ9_TLS_CA
              value: /etc/mq9/client-tls/ca.crt
            - name: MQ9_TLS_VERIFY
              value: "true"
            {{- end }}
            {{- end }}
            {{- if .Values.broker.websocket.enabled }}
            - name: MQ9_WS_HOST
              value: {{ .Values.listenAddress | quote }}
            - name: MQ9_WS_PORT
              value: {{ .Values.broker.websocket.port | quote }}
            {{- end }}
            {{- if .Values.broker.kafka.enabled }}
            - name: MQ9_KAFKA_HOST
              value: {{ .Values.listenAddress | quote }}
            - name: MQ9_KAFKA_PORT
              value: {{ .Values.broker.kafka.port | quote }}
            - name: MQ9_KAFKA_ADVERTISE
              value: $(POD_NAME).{{ include "mq9.brokerDomain" . }}:{{ .Values.broker.kafka.port }}
            {{- end }}
            {{- if or .Values.broker.mqtt.enabled .Values.broker.mqttWebsocket.enabled }}
            - name: MQ9_MQTT_HOST
              value: {{ .Values.listenAddress | quote }}
            {{- end }}
            {{- if .Values.broker.mqtt.enabled }}
            - name: MQ9_MQTT_PORT
              value: {{ .Values.broker.mqtt.port | quote }}
            {{- end }}
            {{- if .Values.broker.mqttWebsocket.enabled }}
            - name: MQ9_MQTT_WS_PORT
              value: {{ .Values.broker.mqttWebsocket.port | quote }}
            {{- end }}
            {{- with .Values.federation }}
            {{- if or .name .peers }}
            - name: MQ9_CLUSTER_NAME
              value: {{ required "federation.peers needs federation.name" .name | quote }}
            {{- $peers := list }}
            {{- range $name, $url := .peers }}
            {{- $peers = append $peers (printf "%s=%s" $name $url) }}
            {{- if and $url (not $.Values.federation.existingSecret) }}
            {{- fail "a peer with an address needs federation.existingSecret" }}
            {{- end }}
            {{- end }}
            - name: MQ9_PEERS
              value: {{ join "," $peers | quote }}
            {{- end }}
            {{- if .existingSecret }}
            - name: MQ9_PEER_KEY
              valueFrom:
                secretKeyRef:
                  name: {{ .existingSecret }}
                  key: key
            {{- if .privateCa }}
            - name: MQ9_PEER_CA
              value: /etc/mq9/federation/ca.crt
            {{- end }}
            {{- end }}
            {{- end }}
            {{- include "mq9.settings" (dict "prefix" "MQ9_" "settings" $settings) | nindent 12 }}
            {{- with .Values.broker.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: client
              containerPort: 4222
            - name: monitor
              containerPort: 8222
            {{- if include "mq9.isCluster" . }}
            - name: peer
              containerPort: 9324
            {{- end }}
            {{- if .Values.broker.websocket.enabled }}
            - name: websocket
              containerPort: {{ .Values.broker.websocket.port }}
            {{- end }}
            {{- if .Values.broker.kafka.enabled }}
            - name: kafka
              containerPort: {{ .Values.broker.kafka.port }}
            {{- end }}
            {{- if .Values.broker.mqtt.enabled }}
            - name: mqtt
              containerPort: {{ .Values.broker.mqtt.port }}
            {{- end }}
            {{- if .Values.broker.mqttWebsocket.enabled }}
            - name: mqtt-ws
              containerPort: {{ .Values.broker.mqttWebsocket.port }}
            {{- end }}
          # The startup and liveness probes only check that the broker replies, not that it is healthy: a
          # restart does not help a broker that has lost the meta service or its disk. The readiness probe
          # checks that it serves clients.
          startupProbe:
            httpGet: { path: /varz, port: monitor }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /varz, port: monitor }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /healthz, port: monitor }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            preStop:
              exec:
                command: [sleep, {{ .Values.broker.preStopSeconds | quote }}]
          resources:
            {{- toYaml .Values.broker.resources | nindent 12 }}
          securityContext:
            {{- include "mq9.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/mq9
            - name: tmp
              mountPath: /tmp
            {{- if .Values.tls.client.existingSecret }}
            - name: client-tls
              mountPath: /etc/mq9/client-tls
              readOnly: true
            {{- end }}
            {{- if and (include "mq9.isCluster" .) .Values.tls.cluster.existingSecret }}
            - name: cluster-tls
              mountPath: /etc/mq9/cluster-tls
              readOnly: true
            {{- end }}
            {{- if and .Values.federation.existingSecret .Values.federation.privateCa }}
            - name: federation
              mountPath: /etc/mq9/federation
              readOnly: true
            {{- end }}
            {{- with .Values.broker.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 256Mi
        {{- if .Values.tls.client.existingSecret }}
        - name: client-tls
          secret:
            secretName: {{ .Values.tls.client.existingSecret }}
            defaultMode: 0440
        {{- end }}
        {{- if and (include "mq9.isCluster" .) .Values.tls.cluster.existingSecret }}
        - name: cluster-tls
          secret:
            secretName: {{ .Values.tls.cluster.existingSecret }}
            defaultMode: 0440
        {{- end }}
        {{- if and .Values.federation.existingSecret .Values.federation.privateCa }}
        - name: federation
          secret:
            secretName: {{ .Values.federation.existingSecret }}
            items: [{ key: ca.crt, path: ca.crt }]
            defaultMode: 0440
        {{- end }}
        {{- with .Values.broker.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not .Values.broker.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
  {{- if .Values.broker.persistence.enabled }}
  {{- include "mq9.claim" $role | nindent 2 }}
  {{- end }}
