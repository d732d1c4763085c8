(ns judge.records
  "Extracts the records from a history. Each is a map of :key (Jepsen's number for a partition), :offset,
  :value, and :op, which is the index in the history of the operation that saw the record.")

(defn ended?
  "Whether an operation is the end of a send, a poll or a transaction."
  [op]
  (and (#{:send :poll :txn} (:f op)) (not= :invoke (:type op))))

(defn- steps
  "Returns [operation index, step] for each step of one kind in the successful operations."
  [kind ops]
  (for [[place op] (map-indexed vector ops)
        :when (and (ended? op) (= :ok (:type op)))
        step (:value op)
        :when (= kind (first step))]
    [place step]))

(defn acknowledged [ops]
  (for [[place [_ k [offset value]]] (steps :send ops)]
    {:key k, :offset offset, :value value, :op place}))

(defn polled [ops]
  (for [[place [_ by-key]] (steps :poll ops)
        [k pairs] by-key
        [offset value] pairs]
    {:key k, :offset offset, :value value, :op place}))
