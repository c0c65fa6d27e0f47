apiVersion: v2
name: postrider
description: Reliable, ordered events out of your database
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
