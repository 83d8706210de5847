{{- if .Values.networkPolicy.enabled -}}
{{- $pods := dict "matchLabels" (include "node-bin.selector" . | fromYaml) -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "node-bin.metadata" (dict "root" .) | nindent 2 }}
spec:
  podSelector:
    {{- toYaml $pods | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    # The console and `etcdctl doctor` in a pod also use the other members' client and metrics ports.
    - ports: [{protocol: TCP, port: 2379}, {protocol: TCP, port: 2380}, {protocol: TCP, port: 2381}]
      from:
        - podSelector:
            {{- toYaml $pods | nindent 12 }}
    - ports: [{protocol: TCP, port: 2379}]
      {{- if .Values.networkPolicy.clientsFrom }}
      from:
        {{- toYaml .Values.networkPolicy.clientsFrom | nindent 8 }}
      {{- else if not (include "node-bin.authenticatesClients" .) }}
      # Any client has full access, so only the pods in this namespace are admitted.
      from:
        - podSelector: {}
      {{- end }}
    - ports: [{protocol: TCP, port: 2381}]
      {{- with .Values.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
