apiVersion: v2
name: quorate
description: Nodes of Quorate, the workers of an app, and the console
version: 0.9.0
