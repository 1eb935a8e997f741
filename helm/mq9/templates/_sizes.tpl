{{/* The numbers that follow from the size of the release. */}}
{{- define "mq9.brokers" -}}
{{- ternary (int .Values.broker.replicas) 1 (eq .Values.mode "cluster") }}
{{- end }}

{{/* A setting of the meta nodes that the values contain; otherwise empty. Argument: (dict "root" $ "name" "min_in_sync"). */}}
{{- define "mq9.metaSetting" -}}
{{- $variable := include "mq9.variable" (dict "env" .root.Values.meta.extraEnv "name" (printf "MQ9_META_%s" (upper .name))) }}
{{- default (get (default dict .root.Values.meta.settings) .name) $variable }}
{{- end }}

{{- define "mq9.replicationFactor" -}}
{{- include "mq9.metaSetting" (dict "root" . "name" "replication_factor") | default (min 3 .Values.broker.replicas) }}
{{- end }}

{{/* With two replicas it is 1, so that one broker can restart. */}}
{{- define "mq9.minInSync" -}}
{{- $derived := ternary 2 1 (ge (int (include "mq9.replicationFactor" .)) 3) }}
{{- include "mq9.metaSetting" (dict "root" . "name" "min_in_sync") | default $derived }}
{{- end }}

{{/* How many pods can be missing at the same time. More brokers do not raise it: any two brokers share some slots. */}}
{{- define "mq9.spareBrokers" -}}
{{- sub (int (include "mq9.replicationFactor" .)) (int (include "mq9.minInSync" .)) }}
{{- end }}

{{- define "mq9.spareMetas" -}}
{{- div (sub (int .Values.meta.replicas) 1) 2 }}
{{- end }}

{{/* podDisruptionBudget.maxUnavailable as a number of pods; Kubernetes rounds a percentage up. Argument: .Values.broker or .Values.meta. */}}
{{- define "mq9.wantedUnavailable" -}}
{{- $wanted := .podDisruptionBudget.maxUnavailable }}
{{- if kindIs "string" $wanted }}
{{- div (add 99 (mul (int .replicas) (int (trimSuffix "%" $wanted)))) 100 }}
{{- else }}
{{- int $wanted }}
{{- end }}
{{- end }}

{{/* Whether there are brokers without storage. With --reuse-values, the values of an earlier chart have no key `stateless`. */}}
{{- define "mq9.hasStateless" -}}
{{- $stateless := default dict .Values.stateless }}
{{- if or $stateless.replicas (dig "autoscaling" "enabled" false $stateless) }}true{{ end }}
{{- end }}

{{/* A quantity of Kubernetes in bytes, because the API server stores 1.5Gi as 1536Mi. */}}
{{- define "mq9.bytes" -}}
{{- $decimal := dict "m" 1e-3 "" 1.0 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 }}
{{- $binary := dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- printf "%.0f" (mulf (trimSuffix $unit (toString .)) (get (merge $decimal $binary) $unit)) }}
{{- end }}
