{{/* The server flags that the chart sets, as a YAML list. Kubernetes expands $(POD_NAME). */}}
{{- define "node-bin.flags" -}}
{{- $client := include "node-bin.scheme" .Values.tls.client -}}
{{- $peer := include "node-bin.scheme" .Values.tls.peer -}}
{{- $domain := include "node-bin.podDomain" . -}}
- --name=$(POD_NAME)
- --data-dir=/var/lib/etcd/data
- --members-file=/etc/etcd/members/members
- --initial-cluster-state={{ ternary "new" "existing" .Values.allowBootstrap }}
- --listen-client-urls={{ $client }}://0.0.0.0:2379
- --listen-peer-urls={{ $peer }}://0.0.0.0:2380
- --listen-metrics-urls=http://0.0.0.0:2381
- --advertise-client-urls={{ $client }}://$(POD_NAME).{{ $domain }}:2379
- --initial-advertise-peer-urls={{ include "node-bin.peerUrl" (list . "$(POD_NAME)") }}
{{- if eq $client "https" }}
- --cert-file=/etc/etcd/client-tls/tls.crt
- --key-file=/etc/etcd/client-tls/tls.key
{{- if .Values.tls.client.requireClientCertificate }}
- --trusted-ca-file=/etc/etcd/client-tls/ca.crt
- --client-cert-auth
{{- end }}
{{- end }}
{{- if eq $peer "https" }}
- --peer-cert-file=/etc/etcd/peer-tls/tls.crt
- --peer-key-file=/etc/etcd/peer-tls/tls.key
- --peer-trusted-ca-file=/etc/etcd/peer-tls/ca.crt
- --peer-client-cert-auth
{{- /*
Matching a wildcard certificate to a peer's source address takes reverse DNS, which lags behind every pod restart.
Instead, require a certificate for this release's pods. That also keeps out clients of the same CA.
*/}}
- --peer-skip-client-san-verification
- --peer-cert-allowed-hostname={{ include "node-bin.name" . }}-0.{{ $domain }}
{{- end }}
{{- with .Values.clusterId }}
- --self-heal-cluster-id={{ . }}
{{- end }}
{{- /* `helm upgrade --reuse-values` does not supply the defaults of values that the previous chart did not have. */}}
{{- with (.Values.autoCompaction).retention }}
- --auto-compaction-mode={{ $.Values.autoCompaction.mode | default "periodic" }}
- --auto-compaction-retention={{ ternary . (int64 .) (kindIs "string" .) }}
{{- end }}
{{- if .Values.rootPassword.existingSecret }}
- --initial-root-password-file=/etc/etcd/root-password/password
{{- end }}
{{- if .Values.restore.enabled }}
- {{ printf "--initial-snapshot-file=%s" .Values.restore.path | quote }}
{{- end }}
{{- if .Values.backup.url }}
- {{ printf "--backup-url=%s" .Values.backup.url | quote }}
{{- range .Values.backup.recipients }}
- --backup-recipient={{ . }}
{{- end }}
{{- end }}
{{- end }}

{{/* "true" if clients must present a certificate or log in, and otherwise empty. */}}
{{- define "node-bin.authenticatesClients" -}}
{{- $hasMutualTls := and (eq (include "node-bin.scheme" .Values.tls.client) "https") .Values.tls.client.requireClientCertificate -}}
{{- if or $hasMutualTls .Values.rootPassword.existingSecret }}true{{ end -}}
{{- end -}}
