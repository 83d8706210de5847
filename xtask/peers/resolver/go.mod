module peers/resolver

go 1.26.0
