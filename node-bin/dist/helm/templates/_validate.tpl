{{/* Rejects combinations of values, for which the schema could not give a helpful message. */}}
{{- define "node-bin.validate" -}}

{{- /* Kubernetes appends an 11-character revision to the name, in a label of at most 63 characters. */ -}}
{{- $name := include "node-bin.name" . -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) -}}
  {{- fail (printf "the name %q must start with a letter and have at most 52 lowercase letters, digits or hyphens; change the release name or fullnameOverride" $name) -}}
{{- end -}}

{{- range $port, $tls := .Values.tls -}}
  {{- if and $tls.existingSecret $tls.certManager.issuerRef -}}
    {{- fail (printf "set only one of tls.%s.existingSecret and tls.%s.certManager.issuerRef" $port $port) -}}
  {{- end -}}
{{- end -}}

{{- if and (not (and .Values.networkPolicy.enabled .Values.networkPolicy.clientsFrom)) (ne .Values.service.type "ClusterIP") (not (include "node-bin.authenticatesClients" .)) -}}
  {{- fail (printf "service.type=%s would expose a store without authentication; set networkPolicy.enabled and list the clients in networkPolicy.clientsFrom, require client certificates with tls.client, or set rootPassword.existingSecret" .Values.service.type) -}}
{{- end -}}

{{- if and .Values.backup.url (not .Values.backup.recipients) -}}
  {{- fail "backup.url requires backup.recipients: list age public keys, or `none` for an unencrypted backup" -}}
{{- end -}}
{{- if and .Values.backup.recipients (not .Values.backup.url) -}}
  {{- fail "backup.recipients is set, but nothing is backed up without backup.url; set both or neither" -}}
{{- end -}}

{{- with .Values.autoCompaction -}}
  {{- if and (eq (toString .mode) "revision") (regexMatch "[hms]$" (toString .retention)) -}}
    {{- fail "autoCompaction.retention must be a number of revisions if autoCompaction.mode is `revision`" -}}
  {{- end -}}
{{- end -}}

{{- /* On every pod at once, --force-new-cluster would split the cluster into clusters of one. */ -}}
{{- $reserved := list "--initial-cluster" "--config-file" "--force-new-cluster" -}}
{{- range include "node-bin.flags" . | fromYamlArray -}}
  {{- $reserved = append $reserved (splitList "=" . | first) -}}
{{- end -}}
{{- range .Values.extraEnv -}}
  {{- if and (hasPrefix "ETCD_" .name) (has (trimPrefix "ETCD_" .name | lower | replace "_" "-" | print "--") $reserved) -}}
    {{- fail (printf "%s conflicts with the flags that the chart sets; remove it from extraEnv, and see values.yaml for the supported settings. The chart's guide shows how to recover from quorum loss" .name) -}}
  {{- end -}}
{{- end -}}
{{- range .Values.extraArgs -}}
  {{- if has (splitList "=" . | first) $reserved -}}
    {{- fail (printf "%s conflicts with the flags that the chart sets; remove it from extraArgs, and see values.yaml for the supported settings. The chart's guide shows how to recover from quorum loss" .) -}}
  {{- end -}}
{{- end -}}

{{- end }}
