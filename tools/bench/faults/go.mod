module boomerang/faults

go 1.27

require example.com/boomerang v0.0.0

replace example.com/boomerang => ../../../sdk/go
