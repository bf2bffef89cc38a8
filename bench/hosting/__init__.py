"""Tasks where teams really run them: with outages, promotions, deployments and frozen workers."""
