// Written by pack.mjs.
&[
    ("assets/index-B54hYDwr.js", include_bytes!("assets/index-B54hYDwr.js.gz")),
    ("assets/index-C97Pb2HA.css", include_bytes!("assets/index-C97Pb2HA.css.gz")),
    ("assets/logo-Dav3S5Hh.svg", include_bytes!("assets/logo-Dav3S5Hh.svg.gz")),
    ("index.html", include_bytes!("index.html.gz")),
]
