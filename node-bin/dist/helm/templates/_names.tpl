{{/* The name of the StatefulSet and the client Service, and the prefix of all other names. */}}
{{- define "node-bin.name" -}}
{{- $default := ternary .Release.Name (printf "%s-etcd" .Release.Name) (contains "etcd" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default -}}
{{- end }}

{{/* The host name of the client Service. */}}
{{- define "node-bin.serviceHost" -}}
{{ include "node-bin.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS domain in which each pod has its host name. */}}
{{- define "node-bin.podDomain" -}}
{{ include "node-bin.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The URL scheme of a port. Takes .Values.tls.client or .Values.tls.peer. */}}
{{- define "node-bin.scheme" -}}
{{ if or .existingSecret .certManager.issuerRef }}https{{ else }}http{{ end }}
{{- end }}

{{/* A pod's peer URL, which must be identical in its flags and in the members file. Takes (list $ POD). */}}
{{- define "node-bin.peerUrl" -}}
{{- $root := first . -}}
{{ include "node-bin.scheme" $root.Values.tls.peer }}://{{ last . }}.{{ include "node-bin.podDomain" $root }}:2380
{{- end }}

{{/* The Secret that cert-manager fills for a port. "client" would suggest that it is for applications. Takes (list $ PORT). */}}
{{- define "node-bin.issuedSecret" -}}
{{ include "node-bin.name" (first .) }}-{{ last . | replace "client" "server" }}-tls
{{- end }}

{{- define "node-bin.image" -}}
{{- with .Values.image -}}
{{- $repository := .repository -}}
{{- if and .useGlobalRegistry ($.Values.global).imageRegistry -}}
  {{- /* The first component is a registry if it is localhost, or has a dot or a port. */ -}}
  {{- $path := regexReplaceAll "^(localhost|[^/]*[.:][^/]*)/" .repository "" -}}
  {{- $repository = printf "%s/%s" (trimSuffix "/" $.Values.global.imageRegistry) $path -}}
{{- end -}}
{{ $repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- end -}}
{{- end }}

{{/* The chart's name is its alias in a parent chart, which keeps the pods of two clusters in one release apart. */}}
{{- define "node-bin.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* An object's name, namespace and labels. Takes (dict "root" $), and optionally "suffix" and "labels". */}}
{{- define "node-bin.metadata" -}}
{{- $labels := include "node-bin.selector" .root | fromYaml -}}
{{- $_ := set $labels "app.kubernetes.io/version" .root.Chart.AppVersion -}}
{{- $_ := set $labels "app.kubernetes.io/managed-by" .root.Release.Service -}}
{{- $_ := set $labels "helm.sh/chart" (printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_") -}}
name: {{ include "node-bin.name" .root }}{{ with .suffix }}-{{ . }}{{ end }}
namespace: {{ .root.Release.Namespace | quote }}
labels:
  {{- merge $labels (.labels | default dict) | toYaml | nindent 2 }}
{{- end }}
