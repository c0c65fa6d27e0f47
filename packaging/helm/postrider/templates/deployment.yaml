apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  # A new relay whose events fail is not ready after about 20 s. The old one runs until then.
  minReadySeconds: 45
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      {{- include "postrider.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "postrider.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ include (print .Template.BasePath "/configmap.yaml") . | sha256sum | quote }}
        {{- if .Values.pinConfig }}
        postrider/config: {{ index (include (print .Template.BasePath "/configmap.yaml") . | fromYaml).data "postrider.toml" | toJson }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "postrider.account" . }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
        - name: relay
          image: {{ include "postrider.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [run, --wait{{ if .Values.init }}, --init{{ end }}]
          {{- with .Values.env }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: admin
              containerPort: 9180
          startupProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 2
            failureThreshold: 60
          # A restart does not help when a database or a sink is away, so this is not /readyz.
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /etc/postrider
              readOnly: true
            {{- if .Values.secretName }}
            # No subPath: with one, the kubelet would not update a rotated secret.
            - name: secrets
              mountPath: /run/secrets/postrider
              readOnly: true
            {{- end }}
            {{- with include "postrider.membersFolder" . }}
            - name: members
              mountPath: {{ . }}
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          {{- if .Values.pinConfig }}
          downwardAPI:
            items:
              - path: postrider.toml
                fieldRef:
                  fieldPath: metadata.annotations['postrider/config']
          {{- else }}
          configMap:
            name: {{ include "postrider.name" . }}
          {{- end }}
        {{- with .Values.secretName }}
        - name: secrets
          secret:
            secretName: {{ . | quote }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- if include "postrider.membersFolder" . }}
        - name: members
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap:
                  name: {{ include "postrider.name" . }}-members
              {{- with (.Values.fleet | default dict).secretName }}
              - secret:
                  name: {{ . | quote }}
              {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "postrider.selector" . | nindent 14 }}
        {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- range $key := list "initContainers" "nodeSelector" "tolerations" "affinity" }}
      {{- with get $.Values $key }}
      {{ $key }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
