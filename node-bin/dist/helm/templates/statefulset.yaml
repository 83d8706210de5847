{{- /* Invariant: the pod template does not depend on `replicas`, so scaling restarts no pod. */ -}}
{{- include "node-bin.validate" . -}}
{{- $name := include "node-bin.name" . -}}
{{- $selector := include "node-bin.selector" . | fromYaml -}}
{{- $tlsSecrets := dict -}}
{{- range $port, $tls := .Values.tls -}}
  {{- if eq (include "node-bin.scheme" $tls) "https" -}}
    {{- $_ := set $tlsSecrets $port ($tls.existingSecret | default (include "node-bin.issuedSecret" (list $ $port))) -}}
  {{- end -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "node-bin.metadata" (dict "root" .) | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No member becomes ready without a quorum, so the pods must not wait for each other.
  podManagementPolicy: Parallel
  {{- /*
  These versions enable MaxUnavailableStatefulSet by default. Without that feature gate, the API server drops the field,
  which GitOps tools report as drift. If an administrator enables the gate on another version, the field defaults to 1.
  */}}
  {{- if semverCompare ">=1.35.0-0 <1.35.4-0 || >=1.37.0-0" .Capabilities.KubeVersion.Version }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  {{- end }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge dict $selector (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # A Service named etcd would inject ETCD_* variables, which the server reads as settings.
      enableServiceLinks: false
      securityContext:
        {{- if .Values.platformAssignsIds }}
        {{- omit (.Values.podSecurityContext | default dict) "runAsUser" "runAsGroup" "fsGroup" | toYaml | nindent 8 }}
        {{- else }}
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
        {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- range $field := list "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" "topologySpreadConstraints" }}
      {{- with get $.Values $field }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        {{- $sameNode := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
        podAntiAffinity:
          {{- if eq .Values.spreadOverNodes "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $sameNode | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- toYaml $sameNode | nindent 16 }}
          {{- end }}
        {{- end }}
      containers:
        - name: etcd
          image: {{ include "node-bin.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [etcd]
          args:
            {{- include "node-bin.flags" . | nindent 12 }}
            {{- with .Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- if $tlsSecrets.client }}
            # For `kubectl exec POD -- etcdctl`.
            - name: ETCDCTL_CACERT
              value: /etc/etcd/client-tls/ca.crt
            - name: ETCDCTL_CERT
              value: /etc/etcd/client-tls/tls.crt
            - name: ETCDCTL_KEY
              value: /etc/etcd/client-tls/tls.key
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef:
                name: {{ quote . }}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # The probe port does not respond while a new process opens its database, and a restart would only begin that
          # work again. Six hours are enough to read 200 GB at 10 MB/s.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 10800
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Three failures outlast a leader election, so losing the leader leaves the other pods ready.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            {{- with .Values.readinessDelaySeconds }}
            initialDelaySeconds: {{ . }}
            {{- end }}
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          {{- if semverCompare ">=1.33.0-0" .Capabilities.KubeVersion.Version }}
          # The member reads its memory limit only at startup.
          resizePolicy:
            - {resourceName: memory, restartPolicy: RestartContainer}
          {{- end }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          # Whole directories, because the kubelet never updates a file that is mounted with subPath.
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tmp, mountPath: /tmp}
            - {name: members, mountPath: /etc/etcd/members, readOnly: true}
            {{- range $port, $_ := $tlsSecrets }}
            - {name: {{ $port }}-tls, mountPath: /etc/etcd/{{ $port }}-tls, readOnly: true}
            {{- end }}
            {{- if .Values.rootPassword.existingSecret }}
            - {name: root-password, mountPath: /etc/etcd/root-password, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: members
          configMap:
            name: {{ $name }}-members
        {{- range $port, $secret := $tlsSecrets }}
        - name: {{ $port }}-tls
          secret:
            secretName: {{ quote $secret }}
        {{- end }}
        {{- with .Values.rootPassword.existingSecret }}
        - name: root-password
          secret:
            secretName: {{ quote . }}
            # The password is needed only until authentication is enabled, and a member waits for the file.
            optional: true
            items:
              - {key: {{ quote $.Values.rootPassword.key }}, path: password}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- if kindIs "string" .Values.storage.className }}
        storageClassName: {{ quote .Values.storage.className }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
