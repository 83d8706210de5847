apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "node-bin.metadata" (dict "root" . "suffix" "members") | nindent 2 }}
data:
  members: |
    {{- range until (int .Values.replicas) }}
    {{- $pod := printf "%s-%d" (include "node-bin.name" $) . }}
    {{ $pod }}={{ include "node-bin.peerUrl" (list $ $pod) }}
    {{- end }}
