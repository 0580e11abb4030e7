apiVersion: v2
name: meridian
description: An encrypted cluster of Meridian, a distributed key-value store
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.26.0-0" # for the podFailurePolicy of backups
