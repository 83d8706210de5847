{{- $name := include "node-bin.name" . -}}
{{- range $port, $tls := .Values.tls }}
{{- if $tls.certManager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "node-bin.metadata" (dict "root" $ "suffix" $port) | nindent 2 }}
spec:
  secretName: {{ include "node-bin.issuedSecret" (list $ $port) }}
  issuerRef:
    {{- toYaml $tls.certManager.issuerRef | nindent 4 }}
  {{- with $tls.certManager.commonName }}
  commonName: {{ quote . }}
  {{- end }}
  subject:
    organizations: [{{ $name }}]
  privateKey:
    {{- $tls.certManager.privateKey | default (dict "algorithm" "ECDSA" "size" 256) | toYaml | nindent 4 }}
    rotationPolicy: Always
  usages: [digital signature, server auth, client auth]
  dnsNames:
    # A wildcard, so that scaling needs no new certificate.
    - "*.{{ include "node-bin.podDomain" $ }}"
    {{- if eq $port "client" }}
    - {{ $name }}
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ include "node-bin.serviceHost" $ }}
    {{- end }}
    {{- range $tls.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  {{- with $tls.certManager.ipAddresses }}
  ipAddresses:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
