{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $broker := dict "root" . "component" "broker" }}
{{- $meta := dict "root" . "component" "meta" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "mq9.broker" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $broker | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mq9.selector" $broker | nindent 6 }}
  policyTypes: [Ingress{{ if $policy.restrictEgress }}, Egress{{ end }}]
  ingress:
    - ports:
        - port: client
        {{- range include "mq9.optionalPorts" . | fromYamlArray }}
        - port: {{ .name }}
        {{- end }}
      {{- with $policy.clientFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports:
        - port: monitor
      from:
        {{- toYaml (default (list (dict "podSelector" dict)) $policy.monitorFrom) | nindent 8 }}
        {{- if $policy.monitorFrom }}
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" (dict "root" . "component" "rollback-check") | nindent 14 }}
        {{- end }}
        {{- if .Values.console.ingress.enabled }}
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ .Values.console.ingress.controllerNamespace }}
        {{- end }}
    {{- if include "mq9.isCluster" . }}
    - ports:
        - port: peer
      from:
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" $broker | nindent 14 }}
    {{- end }}
  {{- if $policy.restrictEgress }}
  egress:
    {{- include "mq9.egressBase" . | nindent 4 }}
    {{- if include "mq9.isCluster" . }}
    - ports:
        - port: peer
      to:
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" $broker | nindent 14 }}
    - ports:
        - port: api
      to:
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" $meta | nindent 14 }}
    {{- end }}
    {{- if or .Values.broker.settings.archive .Values.backup.enabled (dig "restore" "from" "" .Values.AsMap) }}
    {{- include "mq9.egressPodIdentity" . | nindent 4 }}
    # The S3-compatible store can have any address.
    - ports:
        - port: {{ include "mq9.storePort" .Values.broker.extraEnv }}
    {{- end }}
    {{- range $url := compact (values .Values.federation.peers | sortAlpha) }}
    # Another cluster can have any address.
    - ports:
        - port: {{ regexFind ":[0-9]+$" $url | trimPrefix ":" | default "4222" }}
    {{- end }}
    {{- with $policy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
{{- if include "mq9.isCluster" . }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "mq9.meta" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mq9.labels" $meta | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mq9.selector" $meta | nindent 6 }}
  policyTypes: [Ingress{{ if $policy.restrictEgress }}, Egress{{ end }}]
  ingress:
    - ports:
        - port: api
      from:
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" $broker | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" $meta | nindent 14 }}
        # The pod of drain-check.yaml, which runs before an upgrade changes this policy.
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" (dict "root" . "component" "drain-check") | nindent 14 }}
    - ports:
        - port: monitor
      from:
        {{- toYaml (default (list (dict "podSelector" dict)) $policy.monitorFrom) | nindent 8 }}
        {{- if $policy.monitorFrom }}
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" (dict "root" . "component" "rollback-check") | nindent 14 }}
        {{- end }}
    - ports:
        - port: raft
      from:
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" $meta | nindent 14 }}
  {{- if $policy.restrictEgress }}
  egress:
    {{- include "mq9.egressBase" . | nindent 4 }}
    - ports:
        - port: api
        - port: raft
      to:
        - podSelector:
            matchLabels:
              {{- include "mq9.selector" $meta | nindent 14 }}
    {{- if .Values.backup.enabled }}
    {{- include "mq9.egressPodIdentity" . | nindent 4 }}
    - ports:
        - port: {{ include "mq9.storePort" .Values.meta.extraEnv }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
