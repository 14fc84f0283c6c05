steps:
  - id: resize
    for_each: "{{input.files}}"
    queue: example-thumbnails
    handler: resize
    payload: { file: "{{item}}" }
output: "{{steps.resize.output}}"
