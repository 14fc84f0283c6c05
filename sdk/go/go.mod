module example.com/boomerang

go 1.27
