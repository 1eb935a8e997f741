{{/*
The rules by which brokers and meta nodes refuse to start, so that Helm refuses the values first. values.schema.json has the range of
each number. tests/deploy/test_chart_settings.py compares both with the parsers of the settings.
*/}}

{{/*
The settings that a process gets, as texts in JSON. A value that the chart cannot read is "?", and with a settings file the result
is empty. Argument: (dict "prefix" "MQ9_" "settings" {...} "env" extraEnv).
*/}}
{{- define "mq9.givenSettings" -}}
{{- $given := dict }}
{{- range $name, $value := .settings }}
{{- $_ := set $given $name (include "mq9.text" $value) }}
{{- end }}
{{- range .env }}
{{- if hasPrefix $.prefix .name }}
{{- $name := trimPrefix $.prefix .name | lower }}
{{- $isFile := and (hasSuffix "_file" $name) (ne $name "access_file") }}
{{- $value := default "" .value | toString }}
{{- $isUnknown := or $isFile (not (empty .valueFrom)) (contains "$(" $value) }}
{{- $_ := set $given (ternary (trimSuffix "_file" $name) $name $isFile) (ternary "?" $value $isUnknown) }}
{{- end }}
{{- end }}
{{- toJson (ternary dict $given (hasKey $given "config")) }}
{{- end }}

{{/* Argument: (list KEY VALUE). */}}
{{- define "mq9.checkAddress" -}}
{{- $address := last . }}
{{- $port := regexFind ".:[0-9]+$" $address | splitList ":" | last | float64 }}
{{- if not (and (gt $port 0.0) (lt $port 65536.0)) }}
{{- fail (printf "%s must be HOST:PORT with a port from 1 to 65535, not %q" (first .) $address) }}
{{- end }}
{{- end }}

{{/* The argument is that of "mq9.brokerPod". */}}
{{- define "mq9.checkBroker" -}}
{{- $key := ternary "stateless" "broker" .isStateless }}
{{- $given := include "mq9.givenSettings" (dict "prefix" "MQ9_" "settings" .values.settings "env" .values.extraEnv) | fromJson }}
{{- $role := dict "root" .root "values" .values "isStateless" .isStateless "key" $key "given" $given }}
{{- include "mq9.checkWorkers" $role }}
{{- include "mq9.checkPorts" $role }}
{{- include "mq9.checkTexts" $role }}
{{- include "mq9.checkOauth" $role }}
{{- include "mq9.checkMemory" $role }}
{{- $volumes := list "tmp" "data" "client-tls" "cluster-tls" "federation" }}
{{- range .values.extraVolumes }}
{{- $volumes = append $volumes .name }}
{{- end }}
{{- range .values.extraVolumeMounts }}
{{- if not (has .name $volumes) }}
{{- fail (printf "%s.extraVolumeMounts names the volume %s, which is not in %s.extraVolumes" $key .name $key) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The next checks get this argument with two more keys: "key" is the section of the values, and "given" has its settings. */}}
{{- define "mq9.checkWorkers" -}}
{{- $workers := int .given.workers }}
{{- $isMemory := eq (toString .given.storage) "memory" }}
{{- if include "mq9.isCluster" .root }}
{{- if gt $workers 1 }}
{{- fail (printf "%s.settings.workers is only for mode=single. For more processors in a cluster, raise broker.replicas" .key) }}
{{- end }}
{{- if $isMemory }}
{{- fail (printf "a broker of a cluster needs a disk. Remove %s.settings.storage, or set mode=single" .key) }}
{{- end }}
{{- else if gt $workers 1 }}
{{- if $isMemory }}
{{- fail "broker.settings.workers needs a disk. Remove it, or remove broker.settings.storage" }}
{{- end }}
{{- /* Without clients, each worker needs more than 40 MiB of its own. So do their meta node and the process that starts them. */}}
{{- $neededMi := mul 40 (add $workers 2) }}
{{- with (default dict (default dict .values.resources).limits).memory }}
{{- if lt (float64 (include "mq9.bytes" .)) (mulf $neededMi 0x1p20) }}
{{- fail (printf "%d workers need more than %dMi only to start. Raise broker.resources.limits.memory, or lower broker.settings.workers" $workers $neededMi) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and (eq (toString .given.weight) "0") (not .isStateless) }}
{{- fail "with broker.settings.weight=0, no broker would store messages. For brokers without storage, set stateless.replicas" }}
{{- end }}
{{- end }}

{{- define "mq9.checkPorts" -}}
{{- $taken := dict "4222" "the port for NATS clients" "8222" "the monitoring port" }}
{{- if include "mq9.isCluster" .root }}
{{- $_ := set $taken "9324" "the port for other brokers" }}
{{- end }}
{{- $ports := include "mq9.optionalPorts" .root | fromYamlArray }}
{{- range $ports }}
{{- if eq (int .port) (int $.root.Values.service.port) }}
{{- fail (printf "%s and service.port are both %v. Choose another port" .key .port) }}
{{- end }}
{{- end }}
{{- /* 9090 is the default of the image. */}}
{{- $metrics := dig "metrics_port" "9090" .given | int }}
{{- if gt $metrics 0 }}
{{- $ports = append $ports (dict "key" (printf "%s.settings.metrics_port" .key) "port" $metrics) }}
{{- end }}
{{- range $ports }}
{{- if hasKey $taken (toString .port) }}
{{- fail (printf "%s and %s are both %v. Choose another port" .key (get $taken (toString .port)) .port) }}
{{- end }}
{{- $_ := set $taken (toString .port) .key }}
{{- end }}
{{- end }}

{{- define "mq9.checkTexts" -}}
{{- $known := dict }}
{{- range $name, $value := .given }}
{{- if ne $value "?" }}
{{- $_ := set $known $name $value }}
{{- end }}
{{- end }}
{{- with $known.ws_advertise }}
{{- include "mq9.checkAddress" (list (printf "%s.settings.ws_advertise" $.key) .) }}
{{- end }}
{{- with $known.archive }}
{{- if or (not (regexMatch "^s3://[^/]" .)) (gt (len .) 256) }}
{{- fail (printf "%s.settings.archive must be s3://BUCKET/PREFIX, with at most 256 bytes" $.key) }}
{{- end }}
{{- end }}
{{- if gt (len (default "" $known.zone)) 256 }}
{{- fail (printf "%s.settings.zone has at most 256 bytes" .key) }}
{{- end }}
{{- $byte := "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])" }}
{{- $four := printf "%s(\\.%s){3}" $byte $byte }}
{{- $group := "[0-9a-f]{1,4}" }}
{{- $groups := printf "(%s(:%s){0,6})?" $group $group }}
{{- $six := printf "((%s:){7}%s|%s::%s|[0-9a-f:]+:%s)(%%[^/]+)?" $group $group $groups $groups $four }}
{{- $network := printf "(?i)^(localhost|%s(/(0*([12]?[0-9]|3[0-2])|%s))?|%s(/0*([0-9]?[0-9]|1[01][0-9]|12[0-8]))?)$" $four $four $six }}
{{- range $name := list "webhook_networks" "proxy_networks" }}
{{- range regexFindAll "[^,\\s]+" (get $known $name) -1 }}
{{- if not (regexMatch $network .) }}
{{- fail (printf "%s.settings.%s must contain IP addresses or networks such as 10.0.0.0/8, not %q" $.key $name .) }}
{{- end }}
{{- end }}
{{- end }}
{{- $isTlsFirst := has (lower (get $known "tls_first")) (list "1" "true" "yes" "on") }}
{{- if and $isTlsFirst (not (or .root.Values.tls.client.existingSecret .given.tls_cert)) }}
{{- fail (printf "%s.settings.tls_first needs tls.client.existingSecret. If a load balancer has the certificate, set tls_terminated" .key) }}
{{- end }}
{{- if and (float64 (get $known "tls_first_fallback_s")) (not $isTlsFirst) (ne (get .given "tls_first") "?") }}
{{- fail (printf "%s.settings.tls_first_fallback_s needs tls_first" .key) }}
{{- end }}
{{- end }}

{{- define "mq9.checkOauth" -}}
{{- $count := len (compact (list .given.oauth_issuer .given.oauth_audience .given.oauth_keys)) }}
{{- if has $count (list 1 2) }}
{{- fail (printf "%s.settings needs all of oauth_issuer, oauth_audience and oauth_keys, or none of them" .key) }}
{{- end }}
{{- if and .given.oauth_client_id (not $count) }}
{{- fail (printf "%s.settings.oauth_client_id needs oauth_issuer" .key) }}
{{- end }}
{{- /* A restore leaves an access file in the data directory. */}}
{{- $hasUsers := or .given.access_file (include "mq9.isCluster" .root) (dig "restore" "from" "" .root.Values.AsMap) }}
{{- if and $count (not $hasUsers) }}
{{- fail "with mode=single, broker.settings.oauth_issuer needs broker.settings.access_file, such as /var/lib/mq9/access: without a grant, an access token permits nothing" }}
{{- end }}
{{- $keys := default "" .given.oauth_keys | lower }}
{{- $isPlain := and (hasPrefix "http://" $keys) (not (regexMatch "^http://(localhost|127(\\.[0-9]+){3}|\\[::1\\])([:/]|$)" $keys)) }}
{{- if or $isPlain (regexMatch "^[a-z]+://[^/]*@" $keys) }}
{{- fail (printf "the URL in %s.settings.oauth_keys must begin with https:// and contain no password" .key) }}
{{- end }}
{{- end }}

{{/* Kubernetes rejects this too, but only after Helm has changed other resources. It needs only "key" and "values". */}}
{{- define "mq9.checkMemory" -}}
{{- $resources := default dict .values.resources }}
{{- $request := (default dict $resources.requests).memory }}
{{- $limit := (default dict $resources.limits).memory }}
{{- if and $request $limit }}
{{- if gt (float64 (include "mq9.bytes" $request)) (float64 (include "mq9.bytes" $limit)) }}
{{- fail (printf "%s.resources.requests.memory is %v, which is more than its limit. Raise %s.resources.limits.memory" .key $request .key) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "mq9.checkMeta" -}}
{{- include "mq9.checkMemory" (dict "key" "meta" "values" .Values.meta) }}
{{- $settings := mergeOverwrite (.Files.Get "files/meta-defaults.json" | fromJson) (default dict .Values.meta.settings) }}
{{- $given := include "mq9.givenSettings" (dict "prefix" "MQ9_META_" "settings" $settings "env" .Values.meta.extraEnv) | fromJson }}
{{- $n := dict }}
{{- range $name, $value := $given }}
{{- $_ := set $n $name (float64 $value) }}
{{- end }}
{{- /* Each rule: a setting, how it compares, a number, and the same in words. A number that the chart cannot read is 0. */}}
{{- $rules := list
  (list "session_s" "at least" (mulf 1.5 $n.lease_s) "1.5 x lease_s")
  (list "session_s" "at least" (addf $n.lease_s (mulf 4 $n.barrier_s)) "lease_s + 4 x barrier_s")
  (list "lease_s" "over" (mulf 2 $n.heartbeat_s) "2 x heartbeat_s")
  (list "election_min_s" "over" (mulf 3 $n.raft_heartbeat_s) "3 x raft_heartbeat_s")
  (list "election_max_s" "over" (mulf 1 $n.election_min_s) "election_min_s")
  (list "log_entries_max" "at least" (mulf 2 $n.log_entries_kept) "2 x log_entries_kept")
}}
{{- range $rule := $rules }}
{{- $name := index $rule 0 }}
{{- $bound := index $rule 2 }}
{{- if ne (dig $name "?" $given) "?" }}
{{- $value := get $n $name }}
{{- if or (lt $value $bound) (and (eq $value $bound) (eq (index $rule 1) "over")) }}
{{- fail (printf "meta.settings.%s is %s, but must be %s %s, which is %s" $name (get $given $name) (index $rule 1) (index $rule 3) (include "mq9.text" $bound)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "mq9.checkFederation" -}}
{{- $peers := default dict .peers }}
{{- range $name := append (keys $peers | sortAlpha) .name }}
{{- if has $name (list "anyone" "anonymous" "user" "limit" "check" "pattern") }}
{{- fail (printf "federation: the word %s has a meaning in the access document. Choose another name" $name) }}
{{- end }}
{{- end }}
{{- if hasKey $peers (default "" .name) }}
{{- fail (printf "federation.peers names %s, which is this cluster" .name) }}
{{- end }}
{{- if gt (len $peers) 64 }}
{{- fail "federation.peers names more than 64 clusters" }}
{{- end }}
{{- range $name, $url := $peers }}
{{- if regexMatch "://[^\\[]*:[^0]|\\]:[^0]" $url }}
{{- include "mq9.checkAddress" (list (printf "federation.peers.%s" $name) $url) }}
{{- end }}
{{- end }}
{{- end }}
