# Zensical's configuration. build.py copies this file to build/docs, and all paths are relative to that directory.
site_name: tq
site_description: A Python task queue with durable execution and a built-in, highly available broker
docs_dir: pages
site_dir: site

theme:
  font: false  # Use system fonts instead of loading them from another host.
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

nav:
  - Overview: README.md
  - Guides:
      - docs/tutorial.md
      - docs/tasks.md
      - docs/scheduling.md
      - docs/workflows.md
      - docs/durable-execution.md
      - docs/rate-limited-apis.md
      - docs/workers.md
      - docs/testing.md
      - docs/celery.md
      - docs/integrations.md
      - docs/multi-tenant.md
      - Example projects:
          - docs/examples/shop/README.md
          - docs/examples/durable_tasks/README.md
          - docs/examples/documents/README.md
          - docs/examples/multi_tenant/README.md
  - Operations:
      - docs/deployment.md
      - docs/kubernetes.md
      - docs/upgrading.md
      - docs/sizing.md
      - docs/security.md
      - docs/encryption.md
      - docs/monitoring.md
      - docs/backup.md
      - docs/troubleshooting.md
  - Reference:
      - docs/guarantees.md
      - docs/consistency.md
      - Python API:
          - docs/api.md
          - docs/api/tasks.md
          - docs/api/workflows.md
          - docs/api/inside-a-task.md
          - docs/api/clients.md
          - docs/api/requests.md
          - docs/api/responses.md
          - docs/api/errors.md
          - docs/api/testing.md
          - docs/api/integrations.md
      - docs/cli.md
      - docs/configuration.md
      - docs/task-reference.md
      - docs/durable-reference.md
      - docs/client.md
      - docs/worker-reference.md
      - docs/celery-reference.md
      - docs/outbox.md
      - docs/logging.md
      - docs/operations.md
      - docs/http.md
      - docs/performance.md
      - docs/platforms.md
      - docs/changelog.md
  - For contributors:
      - docs/architecture.md
      - docs/protocol.md
      - docs/raft.md
      - docs/decisions/README.md
      - docs/contributing.md

markdown_extensions:
  - tables
  - toc:
      permalink: true
      # Generate the same anchors as repository hosts do, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../..]
          options:
            extensions: [../../docs/site/public_api.py]
            docstring_section_style: list
            docstring_options:
              warn_missing_types: false
              warn_unknown_params: false  # Options that are passed as **keywords are documented by name.
              returns_multiple_items: false
              returns_named_value: false
            filters: ["!^_"]
            heading_level: 2
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_overloads: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
