apiVersion: v1
kind: Service
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
spec:
  # Each relay has its own metrics, and those of a relay that is not ready matter most.
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "postrider.selector" . | nindent 4 }}
  ports:
    - name: admin
      port: 9180
      targetPort: admin
