"""The programs of the part `standby`: an app, a Django project, and a process that writes as a web server would."""
