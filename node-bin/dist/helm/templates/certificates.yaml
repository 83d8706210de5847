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
  # No common name, because the server would treat it as a user name.
  subject:
    organizations: [{{ $name }}]
  privateKey:
    algorithm: ECDSA
    size: 256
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
