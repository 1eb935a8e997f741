{{/* The pod of a broker, with storage or without. Argument: (dict "root" $ "component" "broker" "values" ... "isStateless" ...). */}}
{{- define "mq9.brokerPod" -}}
{{- $role := . }}
{{- $values := .values }}
{{- $isStateless := .isStateless }}
{{- $settings := include "mq9.brokerSettings" . | fromYaml }}
{{- $grace := dig "lame_duck_grace_s" 10 $settings }}
{{- $close := dig "lame_duck_close_s" 30 $settings }}
{{- $catchUp := dig "catch_up_wait_s" 0 $settings }}
{{- with .root -}}
metadata:
  labels:
    {{- include "mq9.selector" $role | nindent 4 }}
    app.kubernetes.io/part-of: mq9
    {{- with $values.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $values.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "mq9.podSpec" $role | nindent 2 }}
  # The sum of the preStop pause, the wait for a replica that catches up, the lame duck mode, and the time for the last commits.
  terminationGracePeriodSeconds: {{ add .Values.broker.preStopSeconds (ceil $catchUp) (ceil $grace) (ceil $close) .Values.broker.shutdownMarginSeconds }}
  {{- if and (dig "restore" "from" "" .Values.AsMap) (not $isStateless) }}
  initContainers:
    - name: restore
      image: {{ include "mq9.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [python, -c, {{ .Files.Get "files/restore.py" | toJson }}]
      args:
        - {{ include "mq9.broker" . }}-0
        - {{ .Values.restore.from | quote }}
        {{- if .Values.restore.loseData }}
        - --lose-data
        {{- end }}
        {{- if .Values.restore.takeArchive }}
        - --take-archive
        {{- end }}
      env:
        {{- include "mq9.env" (dict "own" (include "mq9.brokerEnv" $role) "extra" $values.extraEnv) | nindent 8 }}
      resources:
        {{- toYaml $values.resources | nindent 8 }}
      securityContext:
        {{- include "mq9.containerSecurity" . | nindent 8 }}
      volumeMounts:
        - name: data
          mountPath: /var/lib/mq9
        - name: tmp
          mountPath: /tmp
        {{- if and (include "mq9.isCluster" .) .Values.tls.cluster.existingSecret }}
        - name: cluster-tls
          mountPath: /etc/mq9/cluster-tls
          readOnly: true
        {{- end }}
        {{- with $values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- end }}
  containers:
    - name: broker
      image: {{ include "mq9.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [{{ ternary "broker" "server" (eq .Values.mode "cluster") }}]
      env:
        {{- if .Values.allowNetworkDisk }}
        {{- $settings = merge (dict "allow_network_disk" true) $settings }}
        {{- end }}
        {{- $own := print (include "mq9.brokerEnv" $role) (include "mq9.settings" (dict "prefix" "MQ9_" "settings" $settings)) }}
        {{- include "mq9.env" (dict "own" $own "extra" $values.extraEnv) | nindent 8 }}
      ports:
        - name: client
          containerPort: 4222
        - name: monitor
          containerPort: 8222
        {{- if include "mq9.isCluster" . }}
        - name: peer
          containerPort: 9324
        {{- end }}
        {{- range include "mq9.optionalPorts" . | fromYamlArray }}
        - name: {{ .name }}
          containerPort: {{ .port }}
        {{- end }}
      # The startup and liveness probes only check that the broker replies, not that it is healthy: a
      # restart does not help a broker that has lost the meta service, and where it helps, the broker exits. The readiness probe
      # checks that it serves clients and has its data, so that Kubernetes may stop another broker.
      startupProbe:
        httpGet: { path: /varz, port: monitor }
        periodSeconds: 1
        timeoutSeconds: 5
        failureThreshold: 600
      livenessProbe:
        httpGet: { path: /varz, port: monitor }
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: { path: "/healthz?in-sync=true", port: monitor }
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 2
      lifecycle:
        preStop:
          exec:
            command: [sleep, {{ .Values.broker.preStopSeconds | quote }}]
      resources:
        {{- toYaml $values.resources | nindent 8 }}
      securityContext:
        {{- include "mq9.containerSecurity" . | nindent 8 }}
      volumeMounts:
        {{- if not $isStateless }}
        - name: data
          mountPath: /var/lib/mq9
        {{- end }}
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
        {{- with $values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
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
    {{- with $values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- if not (or $isStateless .Values.broker.persistence.enabled) }}
    - name: data
      emptyDir: {}
    {{- end }}
{{- end }}
{{- end }}

{{/* broker.settings with the settings that the chart derives, as YAML. The argument is that of "mq9.brokerPod". */}}
{{- define "mq9.brokerSettings" -}}
{{- $settings := deepCopy (default dict .values.settings) }}
{{- with .root.Values.console.ingress }}
{{- if .enabled }}
{{- $_ := set $settings "monitor_allowed_hosts" (join "," (compact (list .host $settings.monitor_allowed_hosts))) }}
{{- end }}
{{- end }}
{{- if dig "http" "enabled" false .root.Values.broker }}
{{- $service := include "mq9.fullname" .root }}
{{- $name := printf "%s.%s" $service .root.Release.Namespace }}
{{- $names := list $service $name (print $name ".svc") (print $name ".svc." .root.Values.clusterDomain) $settings.http_allowed_hosts }}
{{- $_ := set $settings "http_allowed_hosts" (join "," (compact $names)) }}
{{- end }}
{{- if and .root.Values.broker.zoneFromPodLabel (include "mq9.isCluster" .root) }}
{{- $settings = omit $settings "zone" }}
{{- end }}
{{- if .isStateless }}
{{- $settings = set (omit $settings "catch_up_wait_s") "weight" 0 }}
{{- else if and (include "mq9.isCluster" .root) (not (hasKey $settings "catch_up_wait_s")) }}
{{- /* A rolling update stops the highest pod even if a lower one is not ready. */}}
{{- $_ := set $settings "catch_up_wait_s" 300 }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{/* The variables that the chart sets itself. A pod without storage has no name in DNS, but its certificate has one. */}}
{{- define "mq9.brokerEnv" -}}
{{- $isStateless := .isStateless }}
{{- with .root }}
{{- $podName := printf "$(POD_NAME).%s" (include "mq9.brokerDomain" .) }}
{{- $host := ternary "$(POD_IP)" $podName $isStateless }}
{{- $advertise := default "pods" .Values.broker.advertise }}
{{- $kafkaAdvertise := default "pods" .Values.broker.kafka.advertise }}
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- if $isStateless }}
- name: POD_IP
  valueFrom:
    fieldRef:
      fieldPath: status.podIP
{{- end }}
- name: MQ9_HOST
  value: {{ .Values.listenAddress | quote }}
- name: MQ9_MONITOR_HOST
  value: {{ .Values.listenAddress | quote }}
- name: MQ9_SERVER_NAME
  value: $(POD_NAME)
- name: MQ9_DATA_DIR
  value: {{ ternary "/tmp/mq9" "/var/lib/mq9/broker" $isStateless }}
{{- if include "mq9.isCluster" . }}
- name: MQ9_NODE_ID
  value: $(POD_NAME)
- name: MQ9_META
  value: {{ include "mq9.metaAddresses" . | quote }}
- name: MQ9_PEER_HOST
  value: {{ .Values.listenAddress | quote }}
- name: MQ9_PEER_ADVERTISE
  value: {{ $host }}:9324
{{- if ne $advertise "pods" }}
- name: MQ9_CLIENT_ADVERTISE
  value: {{ $advertise | quote }}
{{- else if not $isStateless }}
- name: MQ9_CLIENT_ADVERTISE
  value: {{ $host }}:4222
{{- end }}
- name: MQ9_FIRST_BROKER
  value: {{ include "mq9.broker" . }}-0
{{ include "mq9.rotatableSecret" (list "MQ9_CLUSTER_TOKEN" (include "mq9.clusterSecret" .) "cluster-token") }}
{{- if .Values.tls.cluster.existingSecret }}
- name: MQ9_CLUSTER_TLS_CERT
  value: /etc/mq9/cluster-tls/tls.crt
- name: MQ9_CLUSTER_TLS_KEY
  value: /etc/mq9/cluster-tls/tls.key
- name: MQ9_CLUSTER_TLS_CA
  value: /etc/mq9/cluster-tls/ca.crt
{{- if $isStateless }}
- name: MQ9_CLUSTER_TLS_NAME
  value: {{ $podName }}
{{- end }}
{{- end }}
{{- if .Values.broker.zoneFromPodLabel }}
- name: MQ9_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
{{- end }}
{{- if eq .Values.auth.mode "token" }}
{{ include "mq9.rotatableSecret" (list "MQ9_TOKEN" (include "mq9.authSecret" .) "token") }}
{{- else if eq .Values.auth.mode "password" }}
- name: MQ9_USER
  valueFrom:
    secretKeyRef:
      name: {{ include "mq9.authSecret" . }}
      key: user
{{ include "mq9.rotatableSecret" (list "MQ9_PASSWORD" (include "mq9.authSecret" .) "password") }}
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
  value: {{ ternary (printf "%s:%d" $host (int .Values.broker.kafka.port)) $kafkaAdvertise (eq $kafkaAdvertise "pods") | quote }}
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
{{- range $name := list "amqp" "http" }}
{{- if dig $name "enabled" false $.root.Values.broker }}
- name: MQ9_{{ upper $name }}_HOST
  value: {{ $.root.Values.listenAddress | quote }}
- name: MQ9_{{ upper $name }}_PORT
  value: {{ (get $.root.Values.broker $name).port | quote }}
{{- end }}
{{- end }}
{{- with .Values.federation }}
{{- if or .name .peers }}
- name: MQ9_CLUSTER_NAME
  value: {{ required "federation.peers needs federation.name" .name | quote }}
{{- $peers := list }}
{{- range $name, $url := .peers }}
{{- $peers = append $peers (printf "%s=%s" $name $url) }}
{{- if and $url (not $.root.Values.federation.existingSecret) }}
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
{{- end }}
{{- end }}
