{{/* Names. */}}
{{- define "mq9.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 40 | trimSuffix "-" }}
{{- end }}

{{- define "mq9.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 40 | trimSuffix "-" }}
{{- else if contains (include "mq9.name" .) .Release.Name }}
{{- .Release.Name | trunc 40 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name (include "mq9.name" .) | trunc 40 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- define "mq9.broker" -}}
{{ include "mq9.fullname" . }}-broker
{{- end }}

{{- define "mq9.meta" -}}
{{ include "mq9.fullname" . }}-meta
{{- end }}

{{- define "mq9.serviceAccount" -}}
{{- if .Values.serviceAccount.create }}
{{- default (include "mq9.fullname" .) .Values.serviceAccount.name }}
{{- else }}
{{- default "default" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{- define "mq9.authSecret" -}}
{{- default (printf "%s-auth" (include "mq9.fullname" .)) .Values.auth.existingSecret }}
{{- end }}

{{- define "mq9.clusterSecret" -}}
{{- default (printf "%s-cluster" (include "mq9.fullname" .)) .Values.cluster.existingSecret }}
{{- end }}

{{/*
The variables for a secret and for its alternate, whose key exists only during a rotation
(docs/run/secrets.md). Argument: (list VARIABLE SECRET KEY).
*/}}
{{- define "mq9.rotatableSecret" -}}
- name: {{ index . 0 }}
  valueFrom:
    secretKeyRef:
      name: {{ index . 1 }}
      key: {{ index . 2 }}
- name: {{ index . 0 }}_ALTERNATE
  valueFrom:
    secretKeyRef:
      name: {{ index . 1 }}
      key: {{ index . 2 }}-alternate
      optional: true
{{- end }}

{{/* The keys with random values, by the name of their Secret, as YAML. */}}
{{- define "mq9.generatedKeys" -}}
{{- if and (ne .Values.auth.mode "none") (not .Values.auth.existingSecret) }}
{{ include "mq9.authSecret" . }}: [{{ .Values.auth.mode }}]
{{- end }}
{{- if and (include "mq9.isCluster" .) (not .Values.cluster.existingSecret) }}
{{ include "mq9.clusterSecret" . }}: [cluster-token, meta-secret]
{{- end }}
{{- end }}

{{/*
Whether `lookup` reaches Kubernetes. A list is no empty result even if the namespace does not exist yet. Helm itself lists Secrets,
so its user has this permission.
*/}}
{{- define "mq9.isConnected" -}}
{{- if lookup "v1" "Secret" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{- define "mq9.isCluster" -}}
{{- if eq .Values.mode "cluster" }}true{{ end }}
{{- end }}

{{- define "mq9.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{- $tag := .Values.image.tag -}}
{{ .Values.image.repository }}:{{ ternary "" (include "mq9.text" $tag) (kindIs "invalid" $tag) | default .Chart.AppVersion }}
{{- end }}
{{- end }}

{{/* "mq9.selector" selects the pods of one role, "mq9.labels" is for all resources. Argument: (dict "root" $ "component" "broker"). */}}
{{- define "mq9.selector" -}}
app.kubernetes.io/name: {{ include "mq9.name" .root }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- if .isStateless }}
mq9/stateless: "true"
{{- end }}
{{- end }}

{{/* The same as a label selector. For the component "broker", it leaves out the brokers without storage, unless it is for them. */}}
{{- define "mq9.labelSelector" -}}
matchLabels:
  {{- include "mq9.selector" . | nindent 2 }}
{{- if and (eq .component "broker") (not .isStateless) }}
matchExpressions:
  - { key: mq9/stateless, operator: DoesNotExist }
{{- end }}
{{- end }}

{{- define "mq9.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_" }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/part-of: mq9
{{ include "mq9.selector" . }}
{{- end }}

{{/* The DNS names of the pods, from the headless Services. */}}
{{- define "mq9.brokerDomain" -}}
{{ include "mq9.broker" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "mq9.metaDomain" -}}
{{ include "mq9.meta" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "mq9.metaMembers" -}}
{{- $members := list }}
{{- range $number := until (int .Values.meta.replicas) }}
{{- $pod := printf "%s-%d" (include "mq9.meta" $) $number }}
{{- $members = append $members (printf "%s=%s.%s" $pod $pod (include "mq9.metaDomain" $)) }}
{{- end }}
{{- join "," $members }}
{{- end }}

{{- define "mq9.metaAddresses" -}}
{{- $addresses := list }}
{{- range $number := until (int .Values.meta.replicas) }}
{{- $addresses = append $addresses (printf "%s-%d.%s:9323" (include "mq9.meta" $) $number (include "mq9.metaDomain" $)) }}
{{- end }}
{{- join "," $addresses }}
{{- end }}

{{/* A value as text. Helm reads all numbers of a values file as floats, and would print large ones with an exponent. */}}
{{- define "mq9.text" -}}
{{- if and (kindIs "float64" .) (eq (floor .) .) }}{{ int64 . }}{{ else }}{{ toString . }}{{ end }}
{{- end }}

{{/* Settings as environment variables. Argument: (dict "prefix" "MQ9_" "settings" {...}). */}}
{{- define "mq9.settings" -}}
{{- range $name, $value := .settings }}
- name: {{ $.prefix }}{{ upper $name }}
  value: {{ include "mq9.text" $value | quote }}
{{- end }}
{{- end }}

{{/* All variables of a container, each once: extraEnv has precedence. Argument: (dict "own" YAML "extra" extraEnv). */}}
{{- define "mq9.env" -}}
{{- $extra := default list .extra }}
{{- $names := list }}
{{- range $extra }}
{{- $names = append $names .name }}
{{- end }}
{{- $env := list }}
{{- range fromYamlArray .own }}
{{- if not (has .name $names) }}
{{- $env = append $env . }}
{{- end }}
{{- end }}
{{- toYaml (concat $env $extra) }}
{{- end }}

{{/* The value of one variable; empty if it has none. Argument: (dict "env" [...] "name" "MQ9_..."). */}}
{{- define "mq9.variable" -}}
{{- range .env }}
{{- if eq .name $.name }}{{ default "" .value }}{{ end }}
{{- end }}
{{- end }}

{{/* The security context of all pods and containers. Some versions of Helm keep the values that are null. */}}
{{- define "mq9.podSecurity" -}}
{{- $context := dict }}
{{- range $name, $value := .Values.podSecurityContext }}
{{- if not (kindIs "invalid" $value) }}
{{- $_ := set $context $name $value }}
{{- end }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{- define "mq9.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
runAsNonRoot: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* What the pods of tests, checks and backups need to run where the brokers run. */}}
{{- define "mq9.toolPod" -}}
restartPolicy: Never
enableServiceLinks: false
securityContext:
  {{- include "mq9.podSecurity" . | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.broker.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.broker.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The common part of their containers. A namespace with a quota rejects a pod without requests and limits. */}}
{{- define "mq9.toolContainer" -}}
image: {{ include "mq9.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources:
  requests: { cpu: 10m, memory: 64Mi }
  limits:
    memory: 256Mi
    {{- with dig "limits" "cpu" "" (default dict .Values.broker.resources) }}
    cpu: {{ toString . | quote }}
    {{- end }}
securityContext:
  {{- include "mq9.containerSecurity" . | nindent 2 }}
{{- end }}

{{/* The common part of the pods of both roles. Argument: (dict "root" $ "component" "broker" "values" .Values.broker). */}}
{{- define "mq9.podSpec" -}}
serviceAccountName: {{ include "mq9.serviceAccount" .root }}
automountServiceAccountToken: false
# Otherwise Kubernetes sets variables such as MQ9_PORT from the names of Services, and mq9 would read them as settings.
enableServiceLinks: false
securityContext:
  {{- include "mq9.podSecurity" .root | nindent 2 }}
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- if ne .values.antiAffinity "none" }}
affinity:
  podAntiAffinity:
    {{- if eq .values.antiAffinity "hard" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          {{- include "mq9.labelSelector" . | nindent 10 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            {{- include "mq9.labelSelector" . | nindent 12 }}
    {{- end }}
{{- end }}
{{- $spread := .values.topologySpreadConstraints }}
{{- if and (not $spread) (ne .values.antiAffinity "none") (include "mq9.isCluster" .root) }}
{{- $spread = list (dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" "ScheduleAnyway") }}
{{- end }}
{{- if $spread }}
topologySpreadConstraints:
  {{- range $spread }}
  - {{- toYaml . | nindent 4 }}
    {{- if not .labelSelector }}
    labelSelector:
      {{- include "mq9.labelSelector" $ | nindent 6 }}
    {{- end }}
  {{- end }}
{{- end }}
{{- with .values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{/* The data volume in the spec of a StatefulSet. Argument: (dict "root" $ "component" ... "values" ...). */}}
{{- define "mq9.claim" -}}
persistentVolumeClaimRetentionPolicy:
  whenDeleted: Retain
  whenScaled: Retain
volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      labels:
        {{- include "mq9.selector" . | nindent 8 }}
      {{- with .values.persistence.annotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .values.persistence.storageClass }}
      storageClassName: {{ . }}
      {{- end }}
      resources:
        requests:
          storage: {{ .values.persistence.size }}
{{- end }}

{{/* The port of the S3-compatible store: that of AWS_ENDPOINT_URL, or 443. Argument: the list extraEnv. */}}
{{- define "mq9.storePort" -}}
{{- $url := "" }}
{{- range . }}
{{- if or (eq .name "AWS_ENDPOINT_URL_S3") (and (eq .name "AWS_ENDPOINT_URL") (not $url)) }}
{{- $url = default "" .value }}
{{- end }}
{{- end }}
{{- $port := regexFind ":[0-9]+$" (urlParse $url).host | trimPrefix ":" }}
{{- default (ternary "80" "443" (hasPrefix "http://" $url)) $port }}
{{- end }}

{{/* The destinations that every pod can reach. */}}
{{- define "mq9.egressBase" -}}
# DNS, from any server of this Kubernetes cluster.
- ports:
    - { port: 53, protocol: UDP }
    - { port: 53, protocol: TCP }
{{- end }}

{{/* For pods that use an S3 store. */}}
{{- define "mq9.egressPodIdentity" -}}
# The agent of EKS Pod Identity, which has these addresses on each node.
- ports:
    - port: 80
  to:
    - ipBlock: { cidr: 169.254.170.23/32 }
    - ipBlock: { cidr: "fd00:ec2::23/128" }
{{- end }}

{{/* The enabled ports for clients of other protocols, as a YAML list. With --reuse-values, a section can be missing. */}}
{{- define "mq9.optionalPorts" -}}
{{- range $key := list "websocket" "kafka" "mqtt" "mqttWebsocket" "amqp" "http" }}
{{- if dig $key "enabled" false $.Values.broker }}
- key: broker.{{ $key }}.port
  name: {{ replace "Websocket" "-ws" $key }}
  port: {{ required (printf "set broker.%s.port" $key) (get $.Values.broker $key).port }}
{{- end }}
{{- end }}
{{- end }}
