{{/* Values that contradict each other. */}}
{{- define "mq9.checkValues" -}}
{{- $broker := .Values.broker }}
{{- if include "mq9.isCluster" . }}
{{- $copies := int (include "mq9.replicationFactor" .) }}
{{- $inSync := int (include "mq9.minInSync" .) }}
{{- if gt $copies (int $broker.replicas) }}
{{- fail (printf "meta.settings.replication_factor is %d, but broker.replicas is %d, so no slot would accept messages. Add brokers, or remove this setting: then it follows the number of brokers" $copies (int $broker.replicas)) }}
{{- end }}
{{- if gt $inSync $copies }}
{{- fail (printf "meta.settings.min_in_sync is %d, but the number of replicas of a slot is %d, so no slot would accept messages. Raise broker.replicas and meta.settings.replication_factor, or remove this setting" $inSync $copies) }}
{{- end }}
{{- include "mq9.checkMeta" . }}
{{- else if include "mq9.hasStateless" . }}
{{- fail "brokers without storage need a cluster. Set mode=cluster, or stateless.replicas=0 without stateless.autoscaling" }}
{{- end }}
{{- with .Values.federation }}
{{- include "mq9.checkFederation" . }}
{{- end }}
{{- if and (include "mq9.isCluster" .) (contains ":" (toString $broker.advertise)) }}
{{- include "mq9.checkAddress" (list "broker.advertise" $broker.advertise) }}
{{- end }}
{{- if and $broker.kafka.enabled (contains ":" (toString $broker.kafka.advertise)) }}
{{- include "mq9.checkAddress" (list "broker.kafka.advertise" $broker.kafka.advertise) }}
{{- end }}
{{- $env := concat (default list $broker.extraEnv) (dig "extraEnv" list (default dict .Values.stateless)) }}
{{- $values := dict "MQ9_CLIENT_ADVERTISE" (list "broker.advertise" $broker.advertise) "MQ9_KAFKA_ADVERTISE" (list "broker.kafka.advertise" $broker.kafka.advertise) }}
{{- range $variable := $env }}
{{- with get $values $variable.name }}
{{- if ne (default "pods" (last .)) "pods" }}
{{- fail (printf "%s and %s in extraEnv set the same address. Remove one of them" (first .) $variable.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The following checks compare the values with the installed release. `lookup` finds nothing in `helm template`. */}}
{{- define "mq9.checksUpgrades" -}}
{{- if ne (toString .Values.upgradeChecks) "false" }}true{{ end }}
{{- end }}

{{/* The mode, and the numbers of meta nodes and brokers. The volumes remain after `helm uninstall`, so they count too. */}}
{{- define "mq9.checkMembers" -}}
{{- $namespace := .Release.Namespace }}
{{- $meta := include "mq9.meta" . }}
{{- $metas := 0 }}
{{- $copies := 0 }}
{{- $remedy := "For another size, restore a backup into a new release (docs/run/operate.md)" }}
{{- with lookup "apps/v1" "StatefulSet" $namespace $meta }}
{{- $env := (first .spec.template.spec.containers).env }}
{{- $metas = len (splitList "," (include "mq9.variable" (dict "env" $env "name" "MQ9_META_MEMBERS"))) }}
{{- $copies = include "mq9.variable" (dict "env" $env "name" "MQ9_META_REPLICATION_FACTOR") | default 3 | int }}
{{- else }}
{{- range $number := until 5 }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $meta $number) }}
{{- if and $claim (not $claim.metadata.deletionTimestamp) }}
{{- $metas = index (list 1 3 3 5 5) $number }}
{{- $copies = include "mq9.metaSetting" (dict "root" $ "name" "replication_factor") | default 3 | int }}
{{- end }}
{{- end }}
{{- $remedy = printf "The volumes data-%s-N remain from an earlier cluster. If you do not need its data, delete them" $meta }}
{{- end }}
{{- $stateful := lookup "apps/v1" "StatefulSet" $namespace (include "mq9.broker" .) }}
{{- $isSingle := include "mq9.isInstalledSingle" . }}
{{- if and $metas (not $isSingle) (not (include "mq9.isCluster" .)) }}
{{- fail (printf "this release is a cluster, and mode=single cannot read its data. Keep mode=cluster. %s" $remedy) }}
{{- end }}
{{- /* meta-members.yaml changes the number, which needs the running nodes. */}}
{{- $hasMetaPods := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" $namespace $meta) | int }}
{{- if and $metas (not $hasMetaPods) (include "mq9.isCluster" .) (ne $metas (int .Values.meta.replicas)) }}
{{- fail (printf "the number of meta nodes can change only while they run. Keep meta.replicas=%d for now. %s" $metas $remedy) }}
{{- end }}
{{- $brokers := int (include "mq9.brokers" .) }}
{{- $installed := dig "spec" "replicas" 0 $stateful | int }}
{{- if not (or $installed $isSingle) }}
{{- range $number := until $copies }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" (include "mq9.broker" $) $number) }}
{{- if and $claim (not $claim.metadata.deletionTimestamp) }}
{{- $installed = add1 $number }}
{{- end }}
{{- end }}
{{- end }}
{{- /* A slot has at most one replica on each broker. */}}
{{- $copies = min $copies $installed }}
{{- if lt $brokers $copies }}
{{- fail (printf "each slot of this release has %d replicas, so it needs as many brokers, but broker.replicas is %d. %s" $copies $brokers $remedy) }}
{{- end }}
{{- end }}

{{/* A rolling upgrade must come from release 0.11 or later. New pods would refuse it too, but only after the old ones have stopped. */}}
{{- define "mq9.checkFloor" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mq9.meta" .) }}
{{- $installed := dig "metadata" "labels" "app.kubernetes.io/version" "" . }}
{{- if and .spec.replicas $installed (semverCompare "<0.11.0-0" $installed) }}
{{- fail (printf "the installed chart is of release %s, and its pods cannot work with those of this one. Upgrade to release 0.11 first. Or pause the service: %s" $installed (include "mq9.restartAll" $)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* How to make a change that needs a pause of the service. */}}
{{- define "mq9.restartAll" -}}
upgrade with upgradeChecks=false, and then run `kubectl delete pods -n {{ .Release.Namespace }} -l app.kubernetes.io/instance={{ .Release.Name }},app.kubernetes.io/part-of=mq9`
{{- end }}

{{/* With another name, the release would get new volumes, and Helm would delete the pods that have the data. */}}
{{- define "mq9.checkName" -}}
{{- $name := include "mq9.broker" . }}
{{- if and .Release.IsUpgrade (not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $labels := default dict .metadata.labels }}
{{- $isOurs := and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (eq (get $labels "app.kubernetes.io/part-of") "mq9") }}
{{- /* Another chart can contain this one several times, with another name for each. */}}
{{- $isSameChart := or $.Chart.IsRoot (eq (get $labels "app.kubernetes.io/name") (include "mq9.name" $)) }}
{{- if and $isOurs $isSameChart (hasSuffix "-broker" .metadata.name) }}
{{- fail (printf "the data of this release is in %s, and %s would start without it. Keep nameOverride and fullnameOverride" .metadata.name $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* A server has 256 slots, and a cluster keeps the number of its first start. */}}
{{- define "mq9.checkSlots" -}}
{{- $wanted := include "mq9.metaSetting" (dict "root" . "name" "slots") }}
{{- $installed := "" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mq9.meta" .) }}
{{- $installed = include "mq9.variable" (dict "env" (first .spec.template.spec.containers).env "name" "MQ9_META_SLOTS") | default "256" }}
{{- else }}
{{- if or (include "mq9.isInstalledSingle" .) (dig "restore" "from" "" .Values.AsMap) }}
{{- $installed = "256" }}
{{- end }}
{{- end }}
{{- if and $wanted $installed (ne $wanted $installed) }}
{{- fail (printf "the data of this release has %s slots, and this number cannot change. Set meta.settings.slots=%s" $installed $installed) }}
{{- end }}
{{- end }}

{{- define "mq9.isInstalledSingle" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mq9.broker" .) }}
{{- if has "server" (first .spec.template.spec.containers).args }}true{{ end }}
{{- end }}
{{- end }}

{{/* A new pod must be able to talk to the old ones. Otherwise it never becomes ready, and the update stops. */}}
{{- define "mq9.checkClusterAccess" -}}
{{- $namespace := .Release.Namespace }}
{{- $remedy := printf "This change needs a pause of the service: %s" (include "mq9.restartAll" .) }}
{{- with lookup "apps/v1" "StatefulSet" $namespace (include "mq9.meta" .) }}
{{- $env := (first .spec.template.spec.containers).env }}
{{- $hadTls := include "mq9.variable" (dict "env" $env "name" "MQ9_META_TLS_CERT") }}
{{- $hasTls := or $.Values.tls.cluster.existingSecret (include "mq9.metaSetting" (dict "root" $ "name" "tls_cert")) }}
{{- if ne (empty $hadTls) (empty $hasTls) }}
{{- fail (printf "tls.cluster: pods with TLS and pods without it cannot form a cluster. %s" $remedy) }}
{{- end }}
{{- $wanted := include "mq9.clusterSecret" $ }}
{{- range $env }}
{{- $source := dig "valueFrom" "secretKeyRef" dict . }}
{{- if and (has (get $source "key") (list "cluster-token" "meta-secret")) (ne (get $source "name") $wanted) }}
{{- $old := (lookup "v1" "Secret" $namespace $source.name).data | default dict }}
{{- $new := (lookup "v1" "Secret" $namespace $wanted).data | default dict }}
{{- /* A Secret that does not exist yet can come with this upgrade, from another chart. */}}
{{- $isKnown := and $old (or $new (not $.Values.cluster.existingSecret)) }}
{{- /* Each side must accept what the other one sends. */}}
{{- $alternate := printf "%s-alternate" $source.key }}
{{- $oldAccepted := list (get $old $source.key) (get $old $alternate) }}
{{- $newAccepted := list (get $new $source.key) (get $new $alternate) }}
{{- $oldAcceptsNew := has (get $new $source.key) $oldAccepted }}
{{- $newAcceptsOld := has (get $old $source.key) $newAccepted }}
{{- if and $isKnown (not (and $oldAcceptsNew $newAcceptsOld)) }}
{{- $rotate := printf "Rotate it with the key %s: see docs/run/secrets.md" $alternate }}
{{- fail (printf "cluster.existingSecret: %s in %s differs from that in %s, so new pods could not join the old ones. %s" $source.key $wanted $source.name $rotate) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* What `helm rollback` cannot undo after this upgrade, one line for each reason. */}}
{{- define "mq9.irreversible" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mq9.meta" .) }}
{{- if ne (int .spec.replicas) (int $.Values.meta.replicas) }}
- The members of the meta service change. To go back, upgrade with meta.replicas={{ .spec.replicas }}.
{{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mq9.broker" .) }}
{{- $container := first .spec.template.spec.containers }}
{{- if and (include "mq9.isInstalledSingle" $) (include "mq9.isCluster" $) }}
- The server becomes a cluster, whose data mode=single cannot read.
{{- else if gt (int (include "mq9.brokers" $)) (int .spec.replicas) }}
- The new brokers get data. Drain them before a rollback. The number of replicas of a slot never falls again.
{{- end }}
{{- if ne $container.image (include "mq9.image" $) }}
- If {{ include "mq9.image" $ }} is a newer release, {{ $container.image }} rejects its data.
{{- end }}
{{- if and $.Values.broker.settings.archive (not (include "mq9.variable" (dict "env" $container.env "name" "MQ9_ARCHIVE"))) }}
- Messages move to the archive. The earlier revision can lack the credentials and the network policy to read them.
{{- end }}
{{- end }}
{{- end }}

{{/* Kubernetes rejects another volume in a StatefulSet, but only after Helm has changed other resources. Argument: (dict "root" $ "component" ... "name" ...). */}}
{{- define "mq9.checkVolumes" -}}
{{- $namespace := .root.Release.Namespace }}
{{- $wanted := (get .root.Values .component).persistence }}
{{- $key := printf "%s.persistence" .component }}
{{- $name := .name }}
{{- $reserve := float64 (get (default dict (get .root.Values .component).settings) "disk_reserve") }}
{{- if and $wanted.enabled (ge $reserve (float64 (include "mq9.bytes" $wanted.size))) }}
{{- fail (printf "%s.settings.disk_reserve is not below %s.size, so the disk would always count as full. If the volumes are larger than their claims, set upgradeChecks=false" .component $key) }}
{{- end }}
{{- $orphan := printf "run `kubectl delete statefulset -n %s %s --cascade=orphan`, which keeps the pods, and repeat the upgrade" $namespace $name }}
{{- with lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $claim := first (default (list dict) .spec.volumeClaimTemplates) }}
{{- if ne (not (empty $claim)) $wanted.enabled }}
{{- fail (printf "%s.enabled cannot change, because the pods would start without their data. Keep %t" $key (not $wanted.enabled)) }}
{{- end }}
{{- if $claim }}
{{- $size := $claim.spec.resources.requests.storage }}
{{- if ne (include "mq9.bytes" $size) (include "mq9.bytes" $wanted.size) }}
{{- fail (printf "%s.size is %s, but the StatefulSet has %s, and cannot change it. To enlarge the volumes, raise the size of each PersistentVolumeClaim data-%s-N, %s" $key $wanted.size $size $name $orphan) }}
{{- end }}
{{- $class := default "" $claim.spec.storageClassName }}
{{- if ne $class (default "" $wanted.storageClass) }}
{{- fail (printf "%s.storageClass cannot change for existing volumes. Keep %q. To use another class only for new volumes, %s" $key $class $orphan) }}
{{- end }}
{{- if ne (toJson (default dict $claim.metadata.annotations)) (toJson (default dict $wanted.annotations)) }}
{{- fail (printf "%s.annotations cannot change in a StatefulSet. To use other annotations for new volumes, %s" $key $orphan) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
A rolling update of parallel pods stops the highest pod at once, even if others are not ready. Refuse it if that stops slots, or the
meta service. Argument: (dict "root" $ "name" STATEFULSET "pod" YAML "spare" NUMBER).
*/}}
{{- define "mq9.checkRollingUpdate" -}}
{{- $namespace := .root.Release.Namespace }}
{{- $spare := int .spare }}
{{- if and (include "mq9.checksUpgrades" .root) (include "mq9.isCluster" .root) $spare }}
{{- $installed := lookup "apps/v1" "StatefulSet" $namespace .name }}
{{- if and $installed (ne (dig "metadata" "annotations" "mq9/pod-checksum" "" $installed) (sha256sum .pod)) }}
{{- $missing := list }}
{{- $isLastReady := false }}
{{- range $number := until (int $installed.spec.replicas) }}
{{- $name := printf "%s-%d" $.name $number }}
{{- $isLastReady = false }}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $namespace $name) }}
{{- $isLastReady = or $isLastReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if not $isLastReady }}
{{- $missing = append $missing $name }}
{{- end }}
{{- end }}
{{- if and $isLastReady (ge (len $missing) $spare) }}
{{- fail (printf "this upgrade restarts the pods of %s, which would stop the service, because these pods are not ready: %s. Wait until they are ready. If the upgrade repairs them, set upgradeChecks=false" .name (join ", " $missing)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
