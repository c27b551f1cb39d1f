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
  - Limits: docs/start/limits.md
  - First steps: docs/start/getting-started.md
  - The filesystem: docs/storage/mount.md
  - File servers and containers: docs/workloads/file-servers.md
  - Virtual machines: docs/workloads/libvirt.md
  - Clones: docs/storage/clones.md
  - Programs:
      - Locks: docs/python/locks.md
      - Recipes: docs/python/recipes.md
      - Files without a mount: docs/python/files.md
      - Groups and events: docs/python/messages.md
      - Ports: docs/python/ports.md
      - Services: docs/python/services.md
      - Nodes: docs/python/members.md
      - fsspec and tooz: docs/python/integrations.md
  - Operating:
      - Tasks: docs/README.md
      - Security: docs/operate/security.md
      - Install:
          - Over ssh: docs/install/ssh.md
          - Packages: docs/install/packages.md
          - By hand: docs/install/by-hand.md
          - A second network: docs/install/second-network.md
          - Firewall: docs/install/firewall.md
      - Fencing:
          - Choose and test: docs/install/fencing.md
          - By power: docs/install/fencing-power.md
          - Through the shared disk: docs/install/fencing-disk.md
          - By watchdog: docs/install/fencing-watchdog.md
          - Change the fence device: docs/operate/change-fencing.md
      - Shared disks:
          - Connect: docs/install/san.md
          - Check a disk and its keys: docs/install/check-device.md
          - When the disk does not answer: docs/recover/disk-outages.md
          - Faults, measured: docs/internals/san-faults.md
          - Grow a filesystem: docs/storage/grow.md
      - Quotas: docs/storage/quotas.md
      - Scrub: docs/storage/scrub.md
      - Recover a damaged LUN: docs/recover/damage.md
      - Start and stop: docs/operate/start-and-stop.md
      - Upgrade: docs/operate/upgrade.md
      - When a mount restarts or fails: docs/recover/mount-restarts.md
      - Change a setting: docs/operate/change-settings.md
      - Votes and quorum: docs/operate/votes.md
      - Nodes:
          - Add: docs/operate/add-node.md
          - Add with a token: docs/operate/join.md
          - Retire or replace: docs/operate/replace-node.md
          - Maintain: docs/operate/maintenance.md
          - Move the files to a new cluster: docs/recover/majority-lost.md
          - Remove corral: docs/install/uninstall.md
      - Certificates: docs/operate/certificates.md
      - Two nodes: docs/install/two-nodes.md
      - Pacemaker: docs/operate/pacemaker.md
      - Membership from another cluster: docs/operate/membership.md
      - Timeouts and polling: docs/operate/timing.md
      - Snapshots, backups and rescue: docs/storage/backup.md
      - Health: docs/reference/health.md
      - Status and logs: docs/operate/status-and-logs.md
      - Monitoring: docs/operate/monitoring.md
      - Metrics: docs/reference/metrics.md
      - Why does a program wait?: docs/recover/explain.md
      - Troubleshooting: docs/recover/troubleshooting.md
  - Reference:
      - cluster.toml: docs/reference/configuration.md
      - The fence table: docs/reference/fence-table.md
      - Exit statuses: docs/reference/exit-statuses.md
      - Sizes and lengths: docs/reference/sizes.md
      - Lock modes and flags: docs/reference/lock-flags.md
      - corral: reference/corral.md
      - corral.recipes: reference/corral.recipes.md
      - corral.sync: reference/corral.sync.md
  - Inside:
      - Architecture: docs/internals/architecture.md
      - Invariants: docs/internals/invariants.md
      - Providers: docs/python/providers.md
      - Transports: docs/python/transports.md
      - Lock managers: docs/python/lock-managers.md
      - Design:
          - Engines: docs/internals/design/engines.md
          - Processes: docs/internals/design/processes.md
          - Certificates: docs/internals/design/certificates.md
          - Sessions: docs/internals/design/comm.md
          - Membership: docs/internals/design/membership.md
          - Changes: docs/internals/design/changes.md
          - Recovery: docs/internals/design/recovery.md
          - Fencing: docs/internals/design/fencing.md
          - Changes of fencing: docs/internals/design/fence-changes.md
          - The watchdog: docs/internals/design/watchdog.md
          - Reservations: docs/internals/design/reservations.md
          - Locks: docs/internals/design/dlm.md
          - Locks beside the Linux kernel's: docs/internals/design/dlm-oracle.md
          - The filesystem over the kernel's locks: docs/internals/design/libdlm.md
          - Process groups: docs/internals/design/groups.md
          - Ports and services: docs/internals/design/ports.md
          - Replicated recipes: docs/internals/design/replicas.md
          - The filesystem: docs/internals/design/gfs.md
          - Record locks: docs/internals/design/record-locks.md
          - The kernel's side of a mount: docs/internals/design/fuse.md
          - The direct path: docs/internals/design/direct.md
          - Clones: docs/internals/design/clones.md
          - The identity of a disk: docs/internals/design/disk.md
          - A silent disk: docs/internals/design/disk-health.md
          - The freeze: docs/internals/design/freeze.md
          - Quotas: docs/internals/design/quotas.md
          - The scrub: docs/internals/design/scrub.md
          - The repair: docs/internals/design/repair.md
          - The mount point stays: docs/internals/design/restart.md
      - Formats:
          - Wire: docs/internals/format/wire.md
          - Cluster: docs/internals/format/cluster.md
          - Locks: docs/internals/format/dlm.md
          - Mounts: docs/internals/format/mounts.md
          - The restart of a mount: docs/internals/format/restart.md
          - Process groups: docs/internals/format/groups.md
          - Events: docs/internals/format/events.md
          - Ports and services: docs/internals/format/ports.md
          - Replicated recipes: docs/internals/format/replicas.md
          - Local sockets: docs/internals/format/ipc.md
          - Codes of waits and events: docs/internals/format/codes.md
          - Certificates and tokens: docs/internals/format/certificates.md
          - State directory: docs/internals/format/store.md
          - Disk: docs/internals/format/disk.md
          - Undo files and dumps: docs/internals/format/undo.md
      - Benchmarks: bench/README.md
      - Costs of operations: bench/costs.md
  - Project:
      - Changes: CHANGELOG.md
      - Contributing: CONTRIBUTING.md
