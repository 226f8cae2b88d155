# Makes Argo CD read the health of Curve's resources. Untested: Curve's tests do not run Argo CD.
#
#   kubectl -n argocd patch configmap argocd-cm --patch-file argocd-health.yaml
#
# The patch replaces `resource.customizations`, the only key that takes a wildcard. If you have that
# key already, add this entry to it instead.
data:
  resource.customizations: |
    "curve.io/*":
      health.lua: |
        local health = {status = "Progressing", message = "the operator has not seen this version yet"}
        if obj.status == nil or obj.status.observedGeneration ~= obj.metadata.generation then
          return health
        end
        for _, condition in ipairs(obj.status.conditions or {}) do
          if condition.type == "Stalled" and condition.status == "True" then
            return {status = "Degraded", message = condition.message}
          end
          if condition.type == "Ready" then
            health.message = condition.message
            if condition.status == "True" then
              health.status = "Healthy"
            end
          end
        end
        return health
