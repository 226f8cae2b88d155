{{- $scope := dict "root" . "component" "operator" "values" .Values.operator }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "curve.accountMetadata" $scope | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: curve-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  selector:
    matchLabels:
      {{- include "curve.selector" $scope | nindent 6 }}
  template:
    metadata:
      {{- include "curve.podMetadata" $scope | nindent 6 }}
    spec:
      serviceAccountName: curve-operator
      priorityClassName: {{ include "curve.priorityClass" (dict "root" . "key" "controller") }}
      {{- include "curve.pullSecrets" . | nindent 6 }}
      {{- include "curve.spread" $scope | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: operator
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/usr/bin/curve-operator]
        args:
        - --namespace
        - $(POD_NAMESPACE)
        {{- with .Values.operator.rolloutSettleSeconds }}
        - --rollout-settle-seconds={{ . }}
        {{- end }}
        {{- if dig "enabled" true (.Values.nodeLoss | default dict) }}
        - --node-loss-seconds={{ dig "timeoutSeconds" 30 (.Values.nodeLoss | default dict) }}
        {{- end }}
        env:
        {{- include "curve.env" $scope | nindent 8 }}
        - name: CURVE_IMAGE
          value: {{ include "curve.image" . }}
        {{- $secrets := list }}
        {{- range .Values.imagePullSecrets }}
        {{- $secrets = append $secrets .name }}
        {{- end }}
        - name: CURVE_IMAGE_PULL_SECRETS
          value: {{ join "," $secrets | quote }}
        - name: CURVE_PRIORITY_CLASS
          value: {{ include "curve.priorityClass" (dict "root" . "key" "storage") }}
        ports:
        - {name: metrics, containerPort: 7409}
        readinessProbe:
          tcpSocket: {port: metrics}
          periodSeconds: 10
        securityContext:
          {{- include "curve.restricted" . | nindent 10 }}
        resources:
          {{- toYaml .Values.operator.resources | nindent 10 }}
      {{- with .Values.operator.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
