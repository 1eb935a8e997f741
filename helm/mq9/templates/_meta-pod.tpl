{{/* The pod of a meta node. */}}
{{- define "mq9.metaPod" -}}
{{- $role := dict "root" . "component" "meta" "values" .Values.meta -}}
metadata:
  labels:
    {{- include "mq9.selector" $role | nindent 4 }}
    app.kubernetes.io/part-of: mq9
    {{- with .Values.meta.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with .Values.meta.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "mq9.podSpec" $role | nindent 2 }}
  # After SIGTERM, the node hands over its leadership and writes its last entries to disk within seconds.
  terminationGracePeriodSeconds: 30
  containers:
    - name: meta
      image: {{ include "mq9.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [meta]
      envFrom:
        - configMapRef:
            name: {{ include "mq9.fullname" . }}-replication
      env:
        {{- $settings := mergeOverwrite (dict "raise_replication" true) (default dict .Values.meta.settings) }}
        {{- if .Values.broker.zoneFromPodLabel }}
        {{- $settings = omit $settings "zone" }}
        {{- end }}
        {{- if .Values.allowNetworkDisk }}
        {{- $settings = merge (dict "allow_network_disk" true) $settings }}
        {{- end }}
        {{- $own := print (include "mq9.metaEnv" .) (include "mq9.settings" (dict "prefix" "MQ9_META_" "settings" $settings)) }}
        {{- include "mq9.env" (dict "own" $own "extra" .Values.meta.extraEnv) | nindent 8 }}
      ports:
        - name: api
          containerPort: 9323
        - name: raft
          containerPort: 9423
        - name: monitor
          containerPort: 8322
      # The startup and liveness probes check that the node replies. The readiness probe checks that it is
      # a member, knows a leader and has its log; Kubernetes stops another node only after that.
      startupProbe:
        httpGet: { path: /raftz, port: monitor }
        periodSeconds: 1
        timeoutSeconds: 5
        failureThreshold: 300
      livenessProbe:
        httpGet: { path: /raftz, port: monitor }
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: { path: "/healthz?in-sync=true", port: monitor }
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 2
      resources:
        {{- toYaml .Values.meta.resources | nindent 8 }}
      securityContext:
        {{- include "mq9.containerSecurity" . | nindent 8 }}
      volumeMounts:
        - name: data
          mountPath: /var/lib/mq9
        - name: tmp
          mountPath: /tmp
        {{- if .Values.tls.cluster.existingSecret }}
        - name: cluster-tls
          mountPath: /etc/mq9/cluster-tls
          readOnly: true
        {{- end }}
  volumes:
    - name: tmp
      emptyDir:
        sizeLimit: 64Mi
    {{- if .Values.tls.cluster.existingSecret }}
    - name: cluster-tls
      secret:
        secretName: {{ .Values.tls.cluster.existingSecret }}
        defaultMode: 0440
    {{- end }}
    {{- if not .Values.meta.persistence.enabled }}
    - name: data
      emptyDir: {}
    {{- end }}
{{- end }}

{{/* The variables that the chart sets itself. */}}
{{- define "mq9.metaEnv" -}}
- name: MQ9_META_NODE
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- if .Values.broker.zoneFromPodLabel }}
- name: MQ9_META_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
- name: MQ9_META_MEMBERS
  value: {{ include "mq9.metaMembers" . | quote }}
- name: MQ9_META_CLUSTER
  value: {{ include "mq9.fullname" . | quote }}
- name: MQ9_META_HOST
  value: {{ .Values.listenAddress | quote }}
- name: MQ9_META_RAFT_HOST
  value: {{ .Values.listenAddress | quote }}
- name: MQ9_META_MONITOR_HOST
  value: {{ .Values.listenAddress | quote }}
- name: MQ9_META_DATA_DIR
  value: /var/lib/mq9/meta
{{- /* The limits are the numbers of this release with three brokers. The chart cannot read a number that has valueFrom. */}}
{{- $isKnown := true }}
{{- range .Values.meta.extraEnv }}
{{- if and .valueFrom (has .name (list "MQ9_META_REPLICATION_FACTOR" "MQ9_META_MIN_IN_SYNC")) }}
{{- $isKnown = false }}
{{- end }}
{{- end }}
{{- if $isKnown }}
{{- $grown := dict "Values" (dict "meta" .Values.meta "broker" (dict "replicas" 3)) }}
- name: MQ9_META_REPLICATION_FACTOR_MAX
  value: {{ include "mq9.replicationFactor" $grown | quote }}
- name: MQ9_META_MIN_IN_SYNC_MAX
  value: {{ include "mq9.minInSync" $grown | quote }}
{{- end }}
{{ include "mq9.rotatableSecret" (list "MQ9_META_TOKEN" (include "mq9.clusterSecret" .) "cluster-token") }}
{{ include "mq9.rotatableSecret" (list "MQ9_META_SECRET" (include "mq9.clusterSecret" .) "meta-secret") }}
{{- if .Values.tls.cluster.existingSecret }}
- name: MQ9_META_TLS_CERT
  value: /etc/mq9/cluster-tls/tls.crt
- name: MQ9_META_TLS_KEY
  value: /etc/mq9/cluster-tls/tls.key
- name: MQ9_META_TLS_CA
  value: /etc/mq9/cluster-tls/ca.crt
{{- end }}
{{- end }}
