{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.nodeSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 7501
      from:
        - podSelector:
            matchLabels: {{- include "quorate.nodeSelector" . | nindent 14 }}
    - ports:
        - port: 7401
        {{- if .Values.http.enabled }}
        - port: 7480
        {{- end }}
        {{- range .Values.etcdListeners }}
        - port: {{ . }}
        {{- end }}
      from:
        - podSelector:
            matchLabels: {{- include "quorate.releaseSelector" . | nindent 14 }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- /* A rule with an empty `from` would admit everyone. */}}
    {{- with .Values.networkPolicy.scrapers }}
    - ports:
        - port: 7451
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
