apiVersion: v1
kind: Service
metadata:
  {{- include "node-bin.metadata" (dict "root" .) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "node-bin.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  {{- $labels := dict "app.kubernetes.io/component" "headless" }}
  {{- include "node-bin.metadata" (dict "root" . "suffix" "headless" "labels" $labels) | nindent 2 }}
spec:
  clusterIP: None
  # The members have to find each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "node-bin.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
