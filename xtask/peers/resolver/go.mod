module peers/resolver

go 1.27.0
