apiVersion: 1
providers:
  - name: Boomerang
    folder: Boomerang
    type: file
    options:
      path: /etc/grafana/dashboards
