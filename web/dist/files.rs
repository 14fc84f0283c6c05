// Written by pack.mjs.
&[
    ("assets/index-C65-p_75.js", include_bytes!("assets/index-C65-p_75.js.gz")),
    ("assets/index-C97Pb2HA.css", include_bytes!("assets/index-C97Pb2HA.css.gz")),
    ("assets/logo-Dav3S5Hh.svg", include_bytes!("assets/logo-Dav3S5Hh.svg.gz")),
    ("index.html", include_bytes!("index.html.gz")),
]
