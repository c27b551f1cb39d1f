"""A page about the whole cluster, for browsers (docs/operate/monitoring.md).

A process of its own serves it, as for the metrics: a slow browser cannot delay a heartbeat, and the page still answers
when corrald does not. The page shows a state that has *parts* (`cluster`, `lease`, `mounts`, `files`, `locks`,
`datastores`, `protected`, `recoveries`). Each part is sent to the browsers and stored only when it has changed.

watching.py    asks again and again, and passes on what has changed
parts.py, lockgraph.py, timeline.py    make the parts from the snapshot and the other answers
board.py       the present parts, for the browsers that wait for changes
ring.py        the parts of the last day, for the slider
access.py      the token, and the headers that limit what the page may do
serving.py     the addresses of the page, by HTTP
page.html, page.css, page.js    the page itself, without a build step and without anything from another host
"""
