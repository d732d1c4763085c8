(ns judge.results
  "Counts and shortens the anomalies in the results of Jepsen's Kafka checker.

  `jepsen.core/run!` pretty-prints the results twice before it returns. The checker lists every aborted read
  and every lost write, each with whole operations, and one poll can hold hundreds of records. Printing all of
  that can take longer than workload.py waits for the verdict.

  This namespace does not require Jepsen, so that test_results.py can run it with Clojure alone.")

(def examples-max
  "How many examples of each anomaly are kept. Jepsen has the same limit for most other anomalies."
  8)

(defn counts
  "Returns a map from each of these anomalies to the number of times that it occurred."
  [results anomalies]
  (into {} (for [anomaly anomalies
                 :let [seen (results anomaly)]]
             ;; The anomaly :unseen has a count for each partition, and no total.
             [anomaly (or (:count seen) (apply + (vals (:unseen seen))))])))

(defn- without-values
  "Removes the sends and polls from every operation in an example. The operation keeps its :index, by which
  it can be found in history.edn."
  [x]
  (cond (and (record? x) (:index x)) (dissoc x :value) ; Operations are Clojure records.
        (map? x)                     (update-vals x without-values)
        (coll? x)                    (mapv without-values x)
        :else                        x))

(defn shorten
  "Keeps a few short examples of each anomaly. The counts and all other results are unchanged."
  [results]
  (update-vals results
               (fn [seen]
                 (if (sequential? (:errs seen))
                   (update seen :errs #(without-values (take examples-max %)))
                   seen))))
