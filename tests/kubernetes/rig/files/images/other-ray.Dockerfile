# Another version of Ray, on top of ray.Dockerfile, so that both images share Python and Ray's dependencies.
FROM ray
ARG RAY_VERSION
RUN pip install --no-cache-dir "ray[default,data,client]==$RAY_VERSION"
