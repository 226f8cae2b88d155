module curve.io/e2e/tools/pause

go 1.27.0

tool curve.io/e2e/tools/pause
