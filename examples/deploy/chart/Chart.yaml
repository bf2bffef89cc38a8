apiVersion: v2
name: quorate
description: Nodes of Quorate, the workers of an app, and the console
type: application
version: 0.11.0
appVersion: "0.11.0"
