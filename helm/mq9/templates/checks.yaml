{{- /* Refuses values that would stop the service, before anything changes. This file renders no manifest. */}}
{{- include "mq9.checkValues" . }}
{{- include "mq9.checkBroker" (dict "root" . "values" .Values.broker "isStateless" false) }}
{{- if include "mq9.checksUpgrades" . }}
{{- include "mq9.checkName" . }}
{{- include "mq9.checkMembers" . }}
{{- include "mq9.checkVolumes" (dict "root" . "component" "broker" "name" (include "mq9.broker" .)) }}
{{- if include "mq9.isCluster" . }}
{{- include "mq9.checkFloor" . }}
{{- include "mq9.checkSlots" . }}
{{- include "mq9.checkClusterAccess" . }}
{{- include "mq9.checkVolumes" (dict "root" . "component" "meta" "name" (include "mq9.meta" .)) }}
{{- end }}
{{- end }}
