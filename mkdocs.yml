# The documents as a site: `make site` builds it, docs/site.py selects its pages.
site_name: corral
site_description: Cluster services for Linux, in Python
docs_dir: docs
site_dir: dist/site
hooks: [docs/site.py]
use_directory_urls: false  # so that links work when the files are opened without a server
extra_css: [docs/site.css]
theme:
  name: material
  font: false  # no font from another host
  features: [content.code.copy, navigation.footer, navigation.indexes, navigation.top, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      primary: blue grey
      toggle: {icon: material/weather-night, name: dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle: {icon: material/weather-sunny, name: light}
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            heading_level: 2
            inherited_members: true
            line_length: 90
            members_order: source
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_source: false
            show_signature_annotations: true
            signature_crossrefs: true
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
validation:
  omitted_files: ignore  # sources, which pages link to
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Overview: README.md
  - Limits: docs/status.md
  - First steps: docs/guide/getting-started.md
  - The filesystem: docs/guide/filesystem.md
  - File servers and containers: docs/guide/file-servers.md
  - Virtual machines: docs/guide/virtual-machines.md
  - Clones: docs/guide/clones.md
  - Programs:
      - Locks: docs/guide/locks.md
      - Recipes: docs/guide/recipes.md
      - Files without a mount: docs/guide/files.md
      - Groups and events: docs/guide/messages.md
      - Ports: docs/guide/ports.md
      - Services: docs/guide/services.md
      - Nodes: docs/guide/nodes.md
      - fsspec and tooz: docs/guide/integrations.md
  - Operating:
      - Tasks: docs/guide/operating.md
      - Security: docs/guide/security.md
      - Install:
          - Over ssh: docs/guide/install.md
          - Packages: docs/guide/packages.md
          - By hand: docs/guide/install-by-hand.md
          - A second network: docs/guide/second-network.md
          - Firewall: docs/guide/firewall.md
      - Fencing:
          - Choose and test: docs/guide/fencing.md
          - By power: docs/guide/fencing-power.md
          - Through the shared disk: docs/guide/fencing-disk.md
          - By watchdog: docs/guide/fencing-watchdog.md
          - Change the fence device: docs/guide/change-fencing.md
      - Shared disks:
          - Connect: docs/guide/san.md
          - Check a disk and its keys: docs/guide/check-device.md
          - When the disk does not answer: docs/guide/disk-outages.md
          - Faults, measured: docs/guide/san-faults.md
          - Grow a filesystem: docs/guide/grow.md
      - Quotas: docs/guide/quotas.md
      - Scrub: docs/guide/scrub.md
      - Recover a damaged LUN: docs/guide/damage.md
      - Start and stop: docs/guide/start-and-stop.md
      - Upgrade: docs/guide/upgrade.md
      - When a mount restarts or fails: docs/guide/mount-restarts.md
      - Change a setting: docs/guide/change-settings.md
      - Votes and quorum: docs/guide/votes.md
      - Nodes:
          - Add: docs/guide/add-node.md
          - Add with a token: docs/guide/join.md
          - Retire or replace: docs/guide/replace-node.md
          - Maintain: docs/guide/maintenance.md
          - Move the files to a new cluster: docs/guide/change-nodes.md
          - Remove corral: docs/guide/uninstall.md
      - Certificates: docs/guide/certificates.md
      - Two nodes: docs/guide/two-nodes.md
      - Pacemaker: docs/guide/pacemaker.md
      - Membership from another cluster: docs/guide/membership.md
      - Timeouts and polling: docs/guide/timing.md
      - Snapshots, backups and rescue: docs/guide/copies.md
      - Health: docs/guide/health.md
      - Status and logs: docs/guide/status-and-logs.md
      - Monitoring: docs/guide/monitoring.md
      - Metrics: docs/guide/metrics.md
      - Why does a program wait?: docs/guide/explain.md
      - Troubleshooting: docs/guide/troubleshooting.md
  - Reference:
      - cluster.toml: docs/guide/configuration.md
      - The fence table: docs/guide/fencing-reference.md
      - Exit statuses: docs/guide/exit-statuses.md
      - Sizes and lengths: docs/guide/limits.md
      - Lock modes and flags: docs/guide/lock-flags.md
      - corral: reference/corral.md
      - corral.recipes: reference/corral.recipes.md
      - corral.sync: reference/corral.sync.md
  - Inside:
      - Architecture: docs/architecture.md
      - Invariants: docs/invariants.md
      - Providers: docs/guide/providers.md
      - Transports: docs/guide/transports.md
      - Lock managers: docs/guide/lock-managers.md
      - Design:
          - Engines: docs/design/engines.md
          - Processes: docs/design/processes.md
          - Certificates: docs/design/certificates.md
          - Sessions: docs/design/comm.md
          - Membership: docs/design/membership.md
          - Changes: docs/design/changes.md
          - Recovery: docs/design/recovery.md
          - Fencing: docs/design/fencing.md
          - Changes of fencing: docs/design/fence-changes.md
          - The watchdog: docs/design/watchdog.md
          - Reservations: docs/design/reservations.md
          - Locks: docs/design/dlm.md
          - Locks beside the Linux kernel's: docs/design/dlm-oracle.md
          - The filesystem over the kernel's locks: docs/design/libdlm.md
          - Process groups: docs/design/groups.md
          - Ports and services: docs/design/ports.md
          - Replicated recipes: docs/design/replicas.md
          - The filesystem: docs/design/gfs.md
          - Record locks: docs/design/record-locks.md
          - The kernel's side of a mount: docs/design/fuse.md
          - The direct path: docs/design/direct.md
          - Clones: docs/design/clones.md
          - The identity of a disk: docs/design/disk.md
          - A silent disk: docs/design/disk-health.md
          - The freeze: docs/design/freeze.md
          - Quotas: docs/design/quotas.md
          - The scrub: docs/design/scrub.md
          - The repair: docs/design/repair.md
          - The mount point stays: docs/design/restart.md
      - Formats:
          - Wire: docs/format/wire.md
          - Cluster: docs/format/cluster.md
          - Locks: docs/format/dlm.md
          - Mounts: docs/format/mounts.md
          - The restart of a mount: docs/format/restart.md
          - Process groups: docs/format/groups.md
          - Events: docs/format/events.md
          - Ports and services: docs/format/ports.md
          - Replicated recipes: docs/format/replicas.md
          - Local sockets: docs/format/ipc.md
          - Codes of waits and events: docs/format/codes.md
          - Certificates and tokens: docs/format/certificates.md
          - State directory: docs/format/store.md
          - Disk: docs/format/disk.md
          - Undo files and dumps: docs/format/undo.md
      - Benchmarks: bench/README.md
      - Costs of operations: bench/costs.md
  - Project:
      - Changes: CHANGELOG.md
      - Contributing: CONTRIBUTING.md
