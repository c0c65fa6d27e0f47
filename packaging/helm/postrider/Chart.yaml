apiVersion: v2
name: postrider
description: Reliable, ordered events out of your database
type: application
version: 0.1.3
appVersion: 0.1.3
kubeVersion: ">=1.27.0-0"
