"""Real Kubernetes, Docker and systemd on one machine, for the nightly scripts `containers` and `production`.

box.py            a sealed machine for the container runtimes; prepare.sh fills it, and seal.sh closes it
images.py         Docker, the stand-ins for images that the box cannot pull, and our own image
kubernetes.py     a cluster, which kubernetes.sh starts, and one namespace in it
addons.py         the cluster's stand-ins for DNS and volumes
load.py           starts and questions load_program.py, which checks each acknowledged write and each lock
scenes.py         what happens to installations in Kubernetes
docker_scenes.py  Compose, and the Dockerfile's compilation

The nightly script `deploy_files` runs no containers, and uses these:

chart_rendered.py   tests of what Helm renders
chart_installed.py  tests of the chart under the API server, the controllers and the scheduler
e1bbf8d9/           the chart of release 0.10.0
"""
